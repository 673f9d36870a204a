"""Dry runs of a load, for the values whose decoding runs code of the program or of a library.

A dry run encodes values, decodes them, and compares the digests of the copies with those of the originals. So it fails
where a restarted replica would not start, or would differ from its peers. Setters and converters get only the copies:
one that sorts or pops a live item would change the state of a single replica.
"""

from array import array
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple, NoReturn

import cbor2

from epaxos._ext.encoder import Encoder
from epaxos.machines.object_commands import array_of
from epaxos.objects.encoding.converted import fields_reader
from epaxos.objects.encoding.decoder import Decoder, Forms
from epaxos.objects.encoding.likeness import likenesses
from epaxos.objects.encoding.type_forms import CONVERTED, Form, Losses, UnknownType, unstored_reader

MakeEncoder = Callable[[Mapping[type, Form]], Encoder]


class HasFinalizer(Exception):
    """A value must not be copied: the copy's `__del__` could remove a file that the original still needs."""


def forbid_copy(_: object) -> NoReturn:
    """Raise HasFinalizer."""
    raise HasFinalizer


class DryRun(NamedTuple):
    """Some values as they were at one moment. The dry run may take place after they have changed."""

    subjects: Sequence[str]
    """What an error calls each value."""
    data: bytes
    digests: Sequence[int]
    unstored: Sequence[int]
    """For each value, the digest of the attributes that its setters or converter must bring back, such as `_price`."""
    encoded_bytes: int
    """The size of `data`, or of one value's such attributes if that is larger: a converter may omit a shared table."""
    likenesses: Sequence[int]
    """Those of `likeness.py`. Empty unless these values are a sample."""


class DryRunner:
    """Makes the dry runs for the types of one program. Several threads may use it at once."""

    def __init__(self, forms: Mapping[type, Form], named: Forms, make_encoder: MakeEncoder, home: str) -> None:
        """`named` has the forms that build the copies. `home` is `Codec.home`."""
        self._forms, self._named, self._home = forms, named, home
        uncopied = {kind: form._replace(check=forbid_copy) for kind, form in forms.items() if hasattr(kind, "__del__")}
        self._encoder = make_encoder({**forms, **uncopied})
        self._contents = {
            kind: read for kind, form in forms.items() if form.tag == CONVERTED and (read := fields_reader(kind))
        }
        managed = {kind: unstored_reader(kind, form) for kind, form in forms.items() if form.managed}
        self._readers = managed | self._contents

    def prepare(self, values: Sequence[Any], subjects: Sequence[str], *, is_sample: bool = False) -> DryRun:
        """Encode the values. Raises HasFinalizer, and as the encoder."""
        readers = self._readers
        unstored = {at: readers[type(value)](value) for at, value in enumerate(values) if type(value) in readers}
        encoded = self._encoder.encode_shared([*values, *unstored.values()])
        chunks, digests = zip(*islice(encoded, len(values)), strict=True)
        data, of_unstored = array_of(chunks), array("Q", [0]) * len(values)
        encoded_bytes = len(data)
        for at, attributes in unstored.items():
            try:
                chunk, of_unstored[at] = next(encoded)
                encoded_bytes = max(encoded_bytes, len(chunk))
            except TypeError, ValueError:
                of_unstored[at] = self._encoder.encode(dict(self._digests_or_types(attributes)))[1]
        sample = likenesses(values, self._forms, self._home) if is_sample else ()
        return DryRun(subjects, data, array("Q", digests), of_unstored, encoded_bytes, sample)

    def _digests_or_types(self, attributes: Mapping[str, Any]) -> Iterator[tuple[str, int | str]]:
        """A setter may keep something that has no encoding, such as a compiled pattern. Only its type is compared."""
        encoded = self._encoder.encode_shared(attributes.values())
        for name, item in attributes.items():
            try:
                yield name, next(encoded)[1]
            except TypeError, ValueError:
                yield name, type(item).__name__

    def run(self, before: DryRun, losses: Losses) -> None:
        """Report each value that does not come back as it was."""
        decoder, copies, at = Decoder(self._named, self._encode_once), [], 0
        try:
            for at, plain in enumerate(cbor2.loads(before.data)):  # noqa: B007  # the handler names that value
                copies.append(decoder.restore(plain))
                if decoder.has_misfits:
                    break  # the encoder raises the reason
            after = self.prepare(copies, before.subjects, is_sample=bool(before.likenesses))
        except Exception as error:  # noqa: BLE001  # a setter or `__hash__` is code of the program
            losses.refuse(f"{before.subjects[at]} could not be loaded: {reason_of(error)}")
            return
        for at, subject in enumerate(before.subjects):
            if after.digests[at] != before.digests[at]:
                losses.refuse(f"{subject} would come back with another value, since a setter or converter changes it")
            elif after.unstored[at] == before.unstored[at]:
                continue
            elif read := self._contents.get(type(copies[at])):
                losses.lose(f"{subject} needs a converter that brings back each of: {', '.join(read(copies[at]))}")
            else:
                losses.lose(f"{subject} has an attribute that is no field, and that its setters do not bring back")
        for subject, one, other in zip(before.subjects, before.likenesses, after.likenesses, strict=False):
            if one != other:
                losses.doubt(
                    f"{subject} would differ after a restart, since a converter loses an attribute, a type or an "
                    "order, or copies a shared object. Correct the converter, unless no method depends on that"
                )
                break  # the walks are out of step from here on

    def _encode_once(self, value: Any) -> object:
        return next(self._encoder.encode_shared([value]))


def reason_of(error: Exception) -> str:
    """Return why a value could not be decoded."""
    return str(error) if isinstance(error, UnknownType) else f"{error!r:.300}"
