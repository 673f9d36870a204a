"""The names that a protocol in a package of its own may use. They keep working in later releases.

`docs/how-to/bring-your-own-protocol.md` shows their use, and `interface.py` has the duties of both sides. Nothing else
below `epaxos.protocols` is promised.
"""

from epaxos.command import NOP, Batch, Payload
from epaxos.errors import Rejected
from epaxos.ids import InstanceId
from epaxos.messages import BOOL, DATA, LANE, NUMBER, PAYLOAD, Message, message, wire
from epaxos.protocols.interface import (
    Compact,
    Credit,
    Decide,
    Durable,
    Effect,
    Event,
    Executed,
    Fetches,
    Install,
    LogView,
    Note,
    Now,
    Order,
    PeerUp,
    Propose,
    Protocol,
    ProtocolConfig,
    Random,
    Read,
    Receive,
    Save,
    SaveSeq,
    Send,
    Serve,
    SetTimer,
    Settle,
    Start,
    Wake,
    index_id,
)
from epaxos.protocols.registry import ProtocolSpec
from epaxos.protocols.view import View
from epaxos.storage.damage import SpoiledRecord

__all__ = [
    # a protocol, and what it is given
    "ProtocolSpec",
    "Protocol",
    "ProtocolConfig",
    "Random",
    "LogView",
    "SpoiledRecord",
    "Now",
    "View",
    # the log
    "Batch",
    "NOP",
    "Payload",
    "InstanceId",
    "index_id",
    "Order",
    # events
    "Event",
    "Start",
    "Propose",
    "Read",
    "Receive",
    "PeerUp",
    "Wake",
    "Durable",
    "Executed",
    "Compact",
    "Fetches",
    "Install",
    # effects
    "Effect",
    "Save",
    "SaveSeq",
    "Send",
    "Decide",
    "Serve",
    "Settle",
    "Rejected",
    "Credit",
    "SetTimer",
    "Note",
    # messages
    "Message",
    "message",
    "wire",
    "BOOL",
    "DATA",
    "LANE",
    "NUMBER",
    "PAYLOAD",
]
