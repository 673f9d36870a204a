"""One encoding for equal values, whatever the order of their dicts, sets and fields. It needs no class of the program.

Snapshots have digests of these bytes (`objects/service/once.py`), so they are a stored format.
"""

from collections.abc import Callable
from typing import Any, Final

import cbor2

from epaxos.objects.encoding.type_forms import BUILT_IN, BUILT_IN_FORMS, RECORD, REFERENCE, SCALARS

_WIDTHS: Final = {form.name: form.width for form in BUILT_IN_FORMS.values()}


def canonical(plain: Any, counts: Callable[[str], bool] = bool) -> bytes:
    """Return the bytes of a value that `cbor2` has decoded. A record keeps the fields whose label `counts`."""
    return _dumps(_sorted(plain, counts))


def _dumps(plain: Any) -> bytes:
    return cbor2.dumps(plain, canonical=True)


def _sorted(plain: Any, counts: Callable[[str], bool]) -> Any:
    if type(plain) in SCALARS:
        return plain
    if isinstance(plain, list | tuple):
        return [_sorted(item, counts) for item in plain]
    if not isinstance(plain, cbor2.CBORTag):
        return {key: _sorted(item, counts) for key, item in plain.items()}
    if plain.tag == REFERENCE:
        return plain
    name, *items = _sorted(plain.value, counts)
    if width := 2 if plain.tag == RECORD else _WIDTHS.get(name, 0) if plain.tag == BUILT_IN else 0:
        groups = sorted((items[at : at + width] for at in range(0, len(items), width)), key=_dumps)
        items = [item for group in groups if plain.tag != RECORD or counts(group[0]) for item in group]
    return cbor2.CBORTag(plain.tag, [name, *items])
