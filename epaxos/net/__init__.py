"""Moves bytes on sockets: addresses, the socket loop, endpoints, frames, TCP and TLS streams."""
