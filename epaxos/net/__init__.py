"""Bytes on sockets: the loop, endpoints, frames, TCP and TLS streams."""
