"""A consumer's position in the log, as one text. Users store these texts, so this format holds for ever.

The empty text is the start of any log. Every other text has 76 characters: `p1`, which is the version, and 37 bytes as
lower-case hexadecimal digits. Parsing ignores the letter case, and white space around a text that is not empty, since a
column of a database may change both. Each field is an unsigned big-endian number:

| bytes | field | `CHECKPOINT` | `ALL_KEYS` | `ONE_KEY` |
|---|---|---|---|---|
| 1 | kind | 1 | 2 | 3 |
| 6 | cluster | the tag of `cluster_id` | the same | the same |
| 6 | scope | 0 | the tag of `log_id` | the tag of the key |
| 6 | checkpoint | its number | one before which all entries are consumed | the offset, without its lower 32 bits |
| 10 | place | 0 | the cursor | the lower 32 bits of the offset |
| 4 | proof | 0 | 0 | that of the entry at the offset, 0 for none, or 1 (`PASSED_SKIP`) |
| 4 | checksum | the CRC-32 of the 33 bytes before it | the same | the same |

A *tag* is the BLAKE2b digest of 6 bytes, without key or salt. Texts are hashed as UTF-8, and CRC-32 is that of zlib.

The *proof* shows whether another log, such as a restored log, has the same entries up to the offset. It is the CRC-32
of these bytes, or 2 if that is lower:

1. For each batch with an entry of the key, from the checkpoint up to and including the batch at the offset: its name,
   a space, its `time_ms` in decimal, and a space. The name is the `id` of such an entry, without the last dot and
   number. An entry that a restore has skipped counts too, since it keeps its offset.
2. The `id` of the entry at the offset, a space, and its payload.

The times and the payload are included because a cluster that is created anew issues the same ids again. Its first
batches may have the time 0, which stands for none.

The last entry alone would prove too little. Say that a consumer has read the entries a and c, and a recovery then
guesses that the log was b, c. The entry c is still at its old offset, so the consumer would continue after c, and never
get b.

A proof covers only the entries since the checkpoint, and does not show which of them were skipped. Say that the backup
has a, x, c, a restore skips x, and the consumer reads a and c. A second restore may keep x, which the consumer would
never get. So once a consumer has passed a skipped entry of its key, all its later texts have `PASSED_SKIP` in the place
of a proof. Such a text is valid only in the cluster that gave it.

A cursor in a text is durable, so no crash gives it to another entry. Checkpoints and offsets are agreed among the
replicas. `log/texts.py` has the rules by which a reader accepts a text. A later format takes another version.
"""

import re
from enum import IntEnum
from hashlib import blake2b
from typing import Final, NamedTuple
from zlib import crc32

OFFSET_BITS: Final = 32
"""An offset is the number of a checkpoint and, in the lower bits, a count of the key's entries since then."""
PASSED_SKIP: Final = 1
"""Takes the place of the proof for a consumer that lacks an entry because a restore has skipped it."""

_VERSION: Final = "p1"
_TAG_BYTES: Final = 6
_FIELD_BYTES: Final = (1, _TAG_BYTES, _TAG_BYTES, 6, 10, 4)
_CHECKSUM_BYTES: Final = 4
_TEXT: Final = re.compile(f"{_VERSION}[0-9a-f]{{{2 * (sum(_FIELD_BYTES) + _CHECKSUM_BYTES)}}}")


class Kind(IntEnum):
    """What a position comes after: a checkpoint, an entry of the whole log, or an entry of one key."""

    CHECKPOINT = 1
    ALL_KEYS = 2
    ONE_KEY = 3


def tag(name: bytes) -> int:
    """Return the number that stands for a cluster, a disk or a key."""
    return int.from_bytes(blake2b(name, digest_size=_TAG_BYTES).digest())


def chained(chain: int, name: str, time_ms: int) -> int:
    """Add a batch to `chain`, the checksum of a key's batches. At each checkpoint it restarts at 0."""
    return crc32(f"{name} {time_ms} ".encode(), chain)


def proof_of(chain: int, id_: str, payload: bytes) -> int:
    """Return the proof of an entry. `chain` is the result of `chained` up to and including the entry's batch."""
    return max(crc32(payload, crc32(f"{id_} ".encode(), chain)), PASSED_SKIP + 1)


class Origin(NamedTuple):
    """What a position belongs to: one cluster, and one key or disk. Each is named by its *tag*, a short hash.

    A reader writes both tags into the positions that it gives out, and so recognizes a position from another log.
    """

    cluster: int = 0
    scope: int = 0
    """The tag of the key that the reader follows. If it follows all keys, the tag of the disk."""


class Position(NamedTuple):
    """The fields of a position text."""

    kind: Kind
    cluster: int
    scope: int = 0
    checkpoint: int = 0
    place: int = 0
    proof: int = 0

    @classmethod
    def of_offset(cls, cluster: int, key_tag: int, offset: int, proof: int = 0) -> Position:
        """Return the position after the entry at this offset of one key."""
        checkpoint, count = divmod(offset, 1 << OFFSET_BITS)
        return cls(Kind.ONE_KEY, cluster, key_tag, checkpoint, count, proof)

    @property
    def offset(self) -> int:
        """The offset of a position of one key. For a checkpoint, it is the offset of every key there."""
        return self.checkpoint << OFFSET_BITS | self.place

    @property
    def has_proof(self) -> bool:
        """True if another log can show that it has the same entries up to this position."""
        return self.proof > PASSED_SKIP

    @property
    def text(self) -> str:
        """The text that `parse` reads."""
        fields = b"".join(map(int.to_bytes, self, _FIELD_BYTES))
        return _VERSION + (fields + _checksum(fields)).hex()

    @classmethod
    def parse(cls, text: str) -> Position:
        """Return the fields of a text that is not empty. Raises ValueError."""
        plain = text.strip().lower()
        data = bytes.fromhex(plain.removeprefix(_VERSION)) if _TEXT.fullmatch(plain) else b""
        fields, checksum = data[:-_CHECKSUM_BYTES], data[-_CHECKSUM_BYTES:]
        if checksum != _checksum(fields):
            raise ValueError(
                f"{text[:100]!r} is not a position of this release, or it was cut or changed. Pass an "
                '`entry.position`, or "" for the start'
            )
        numbers = []
        for size_bytes in _FIELD_BYTES:
            numbers.append(int.from_bytes(fields[:size_bytes]))
            fields = fields[size_bytes:]
        return cls(Kind(numbers[0]), *numbers[1:])


def _checksum(fields: bytes) -> bytes:
    return crc32(fields).to_bytes(_CHECKSUM_BYTES)
