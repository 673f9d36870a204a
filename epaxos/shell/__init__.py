"""The shell: it drives the pure engine with sockets, a disk and a clock. It holds no rule of a protocol."""
