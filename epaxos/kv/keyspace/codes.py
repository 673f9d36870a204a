"""The codes of the key-value machine's operations, with the options and payloads of the compiled ones.

They stand apart from the machine, so that the table of commands can name them and the machine can use the table.
"""

from __future__ import annotations

import enum
import struct
from typing import Final

from epaxos.command import OPTION_1, OPTION_2, OPTION_3


class Op(enum.IntEnum):
    """Operation codes. They stand in every log, so a code is never changed or reused.

    A new one has a row in `kv.OPERATIONS` that says since which cluster version it exists. A new option of a command is
    an operation of its own, since earlier releases do something else with the code that they know.
    """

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
    GETDEL = 0x0C
    SETRANGE = 0x0D
    GETRANGE = 0x0E
    INCRBYFLOAT = 0x0F

    TYPE = 0x10
    RENAME = 0x11
    RENAMENX = 0x12
    DBSIZE = 0x13
    SCAN = 0x14
    KEYS = 0x15
    RANDOMKEY = 0x16
    FLUSH = 0x17

    HSET = 0x20
    HMSET = 0x21
    HSETNX = 0x22
    HGET = 0x23
    HMGET = 0x24
    HGETALL = 0x25
    HKEYS = 0x26
    HVALS = 0x27
    HLEN = 0x28
    HEXISTS = 0x29
    HSTRLEN = 0x2A
    HDEL = 0x2B
    HINCRBY = 0x2C
    HSCAN = 0x2D
    HINCRBYFLOAT = 0x2E

    SADD = 0x30
    SREM = 0x31
    SISMEMBER = 0x32
    SMISMEMBER = 0x33
    SMEMBERS = 0x34
    SCARD = 0x35
    SPOP = 0x36
    SSCAN = 0x37
    SINTER = 0x38
    SUNION = 0x39
    SDIFF = 0x3A
    SINTERSTORE = 0x3B
    SUNIONSTORE = 0x3C
    SDIFFSTORE = 0x3D
    SINTERCARD = 0x3E
    SMOVE = 0x3F

    LPUSH = 0x40
    RPUSH = 0x41
    LPUSHX = 0x42
    RPUSHX = 0x43
    LPOP = 0x44
    RPOP = 0x45
    LLEN = 0x46
    LRANGE = 0x47
    LINDEX = 0x48
    LSET = 0x49
    LTRIM = 0x4A
    LMOVE = 0x4B
    LREM = 0x4C
    LPOS = 0x4D
    LINSERT = 0x4E
    LMPOP = 0x4F

    EXEC = 0x50
    WATCH = 0x51
    UNWATCH = 0x52
    SAY = 0x53

    EXPIRE = 0x60
    PEXPIRE = 0x61
    EXPIREAT = 0x62
    PEXPIREAT = 0x63
    PERSIST = 0x64
    TTL = 0x65
    PTTL = 0x66
    EXPIRETIME = 0x67
    PEXPIRETIME = 0x68
    GETEX = 0x69
    SETEX = 0x6A
    SWEEP = 0x6B

    XADD = 0x70
    XTRIM = 0x71
    XDEL = 0x72
    XSETID = 0x73
    XLEN = 0x74
    XRANGE = 0x75
    XREVRANGE = 0x76
    XREAD = 0x77
    XGROUP = 0x78
    XREADGROUP = 0x79
    XACK = 0x7A
    XCLAIM = 0x7B
    XAUTOCLAIM = 0x7C
    XPENDING = 0x7D
    XINFO = 0x7E
    XREAD_FIRST = 0xB0
    XREAD_AGAIN = 0xB1
    XREADGROUP_AGAIN = 0xB2

    ZADD = 0x80
    ZINCRBY = 0x81
    ZREM = 0x82
    ZSCORE = 0x83
    ZMSCORE = 0x84
    ZCARD = 0x85
    ZRANK = 0x86
    ZREVRANK = 0x87
    ZSCAN = 0x88
    ZRANDMEMBER = 0x89
    ZCOUNT = 0x8A
    ZLEXCOUNT = 0x8B
    ZRANGE = 0x8C
    ZREVRANGE = 0x8D
    ZRANGEBYSCORE = 0x8E
    ZREVRANGEBYSCORE = 0x8F
    ZRANGEBYLEX = 0x90
    ZREVRANGEBYLEX = 0x91
    ZRANGESTORE = 0x92
    ZREMRANGEBYRANK = 0x93
    ZREMRANGEBYSCORE = 0x94
    ZREMRANGEBYLEX = 0x95
    ZPOPMIN = 0x96
    ZPOPMAX = 0x97
    ZUNION = 0x98
    ZINTER = 0x99
    ZDIFF = 0x9A
    ZUNIONSTORE = 0x9B
    ZINTERSTORE = 0x9C
    ZDIFFSTORE = 0x9D
    ZINTERCARD = 0x9E
    SRANDMEMBER = 0x9F

    BLPOP = 0xA0
    BLPOP_AGAIN = 0xA1
    LMPOP_AGAIN = 0xA2
    LMOVE_AGAIN = 0xA3
    ZMPOP = 0xA4
    ZMPOP_AGAIN = 0xA5
    BZPOP = 0xA6
    BZPOP_AGAIN = 0xA7

    PUBLISH = 0xA8
    SUBSCRIBE = 0xA9
    TELL = 0xAA

    EVAL = 0xAC
    EVAL_RO = 0xAD
    SCRIPT_LOAD = 0xAE
    SCRIPT_FLUSH = 0xAF


SET_NX: Final = OPTION_1
"""SET only if there is no value."""
SET_XX: Final = OPTION_2
"""SET only if there is a value."""
SET_GET: Final = OPTION_3
"""SET returns the previous value."""
SET_OPTIONS: Final = SET_NX | SET_XX | SET_GET

INCREMENT: Final = struct.Struct("<q")
"""The payload of INCRBY."""
