"""The error reply of a command, as an exception."""

from epaxos.kv import replies


class Refusal(Exception):
    """The command is wrong, and `reply` says why. Raised before anything was changed."""

    def __init__(self, reply: bytes) -> None:
        super().__init__(reply)
        self.reply = reply


def refuse(why: bytes) -> Refusal:
    """Return the refusal with this error. The code ERR is added."""
    return Refusal(replies.error(b"ERR " + why))
