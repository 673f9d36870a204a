"""The shell: it drives the pure engine with sockets, a disk and a clock, and holds no rule."""
