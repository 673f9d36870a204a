"""The bytes with which a test fills a link or a queue. Zeros or spaces would shrink to nothing on a long link."""

from random import Random


def filler(size_bytes: int, head: bytes = b"") -> bytes:
    """Return `head`, filled to this size with a space and then random bytes, of which the head is the seed."""
    if size_bytes <= len(head):
        return head
    return b"%b %b" % (head, Random(head).randbytes(size_bytes - len(head) - 1))


def head_of(filled: bytes) -> bytes:
    """Return the `head` of a filler. It must have had no space."""
    return filled.partition(b" ")[0]
