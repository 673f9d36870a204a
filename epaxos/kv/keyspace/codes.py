"""The codes, options and payloads of the operations that the server, the simulator or compiled code handle."""

import enum
import struct
from typing import Final

from epaxos.command import OPTION_1, OPTION_2, OPTION_3


class Op(enum.IntEnum):
    """Names for these codes. `commands.registry.OPERATIONS` has all operations."""

    GET = 0x01
    SET = 0x02
    SETNX = 0x03
    DEL = 0x04
    EXISTS = 0x05
    INCRBY = 0x06
    APPEND = 0x07
    STRLEN = 0x08
    MGET = 0x09
    MSET = 0x0A
    MSETNX = 0x0B

    SCAN = 0x14
    KEYS = 0x15

    EXEC = 0x50
    WATCH = 0x51
    UNWATCH = 0x52
    SAY = 0x53

    SETEX = 0x6A
    SWEEP = 0x6B

    PUBLISH = 0xA8
    SUBSCRIBE = 0xA9
    TELL = 0xAA

    EVAL = 0xAC
    EVAL_RO = 0xAD
    SCRIPT_LOAD = 0xAE
    SCRIPT_FLUSH = 0xAF
    EVALSHA = 0xC0
    EVALSHA_RO = 0xC1

    WITHIN = 0xC8
    PUT_BACK = 0xC9


SCRIPT_OPS: Final = (Op.EVAL, Op.EVAL_RO, Op.EVALSHA, Op.EVALSHA_RO, Op.WITHIN)
"""The operations that may run a script."""

SET_NX: Final = OPTION_1
"""SET only if there is no value."""
SET_XX: Final = OPTION_2
"""SET only if there is a value."""
SET_GET: Final = OPTION_3
"""SET returns the previous value."""
SET_OPTIONS: Final = SET_NX | SET_XX | SET_GET

INCREMENT: Final = struct.Struct("<q")
"""The payload of INCRBY."""
