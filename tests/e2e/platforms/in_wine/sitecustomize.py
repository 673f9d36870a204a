"""Lets trio start under Wine 8, which lacks SIO_BSP_HANDLE_SELECT. Without layered providers it is the base handle."""

from trio._core import _io_windows

real = _io_windows._get_underlying_socket
_io_windows._get_underlying_socket = lambda socket, **_: real(socket)
