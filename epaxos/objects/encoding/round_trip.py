"""Checks that the values of a snapshot or a call would come back as they are.

A whole load takes up to 20 times as long as the snapshot, and misses every attribute that the encoder does not see. So
each value is checked while it is encoded, on the assumption that its items come back. By induction the whole does.

- A scalar, list or time needs no check.
- A set or dict must still have distinct keys.
- A record that only this package builds must have nothing besides what its form stores.
- Any other value runs foreign code when it is decoded, and gets a dry run (`dry_runs.py`).
"""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from epaxos.machines.copying import FROZENDICT
from epaxos.node.embedding.recognition import is_model
from epaxos.objects.encoding.dry_runs import DryRun, DryRunner, HasFinalizer
from epaxos.objects.encoding.likeness import is_converted
from epaxos.objects.encoding.type_forms import (
    BUILT_IN,
    CONVERTED,
    RECORD,
    Form,
    Losses,
    native_base,
    private_defaults,
    slots_of,
    unstored_reader,
)

BATCH_VALUES: Final = 64
"""The number of values in one dry run. An object that they share is copied once."""
COPIES_MAX: Final = 4
"""The dry runs of a snapshot may encode this many times its size. Beyond that, the whole state gets one run."""
SMALL_BYTES: Final = 1 << 16
"""A smaller state with converted values gets one more dry run as a whole, which sees what its attributes share."""

Check = Callable[[Any], object]


def checking_forms(
    forms: Mapping[type, Form], losses: Losses, dry_run_for: Callable[[type], Check | None]
) -> dict[type, Form]:
    """Return forms that report to `losses`. `dry_run_for` returns what takes the values that need a dry run."""
    changing = {kind for kind, form in forms.items() if _may_change_hash(kind, form)}
    found = {}
    for kind, form in forms.items():
        checks: list[Check | None] = []
        if form.tag == BUILT_IN:
            if changing and issubclass(kind, set | frozenset | Mapping):
                holders: set[type] = {frozenset, *(each for each in forms if issubclass(each, tuple | FROZENDICT))}
                checks.append(partial(_check_keys, losses, changing | holders))
            if kind in (Counter, OrderedDict):
                checks.append(partial(_check_unstored, losses, vars))
        elif form.tag != RECORD or form.managed or native_base(kind) not in (object, tuple):
            checks.append(dry_run_for(kind))
        if form.tag == RECORD and not form.managed and _has_other_storage(kind, form):
            checks.append(partial(_check_unstored, losses, unstored_reader(kind, form)))
        if form.tag == RECORD and is_model(kind):
            checks.append(_model_check(losses, kind))
        items = _reporting(form.items, losses) if form.tag == RECORD else form.items
        found[kind] = form._replace(items=items, check=_all_of([each for each in checks if each]))
    return found


def _reporting(items: Callable[[Any, Losses], Iterable[Any]], losses: Losses) -> Callable[[Any], Iterable[Any]]:
    return lambda value: items(value, losses)  # `partial` would make a dict of keywords for each value


def _all_of(checks: list[Check]) -> Check | None:
    return (lambda value: [check(value) for check in checks]) if checks[1:] else next(iter(checks), None)


def _may_change_hash(kind: Any, form: Form) -> bool:
    is_of_program = form.tag in (RECORD, CONVERTED) and not form.is_standard
    return is_of_program and kind.__hash__ not in (None, object.__hash__, tuple.__hash__)


def _check_keys(losses: Losses, changing: set[type], value: Any) -> None:
    if changing.isdisjoint(map(type, value)):
        return
    try:
        keys = set(iter(value))  # without `iter`, Python would reuse the hashes that the keys had when they were added
    except Exception as error:  # noqa: BLE001  # `__hash__` is code of the program
        losses.refuse(f"a key of a {type(value).__name__} has changed, and its hash now raises {error!r:.300}")
        return
    if len(keys) != len(value):
        losses.refuse(f"two keys of a {type(value).__name__} have become equal, and one would be lost")
    elif not keys.issuperset(set(value)):
        losses.lose(f"a key of a {type(value).__name__} has changed, so only a copy would find it: add it again")


def _has_other_storage(kind: type, form: Form) -> bool:
    """True if a record may have attributes where its `Form.items` does not look for them."""
    has_other_slots = bool(slots_of(kind).keys() - {each.attribute for each in form.fields})
    return has_other_slots or (issubclass(kind, tuple) and kind.__dictoffset__ != 0)


def _check_unstored(losses: Losses, read: Callable[[Any], Mapping[str, Any]], value: Any) -> None:
    if attributes := read(value):
        losses.lose(f"{type(value).__name__}.{min(attributes)} is no field, and would be lost")


def _model_check(losses: Losses, kind: Any) -> Check:
    """Return the check of what a load derives from a model's class, and not from the stored data."""
    name, fields, defaults = kind.__name__, frozenset(kind.model_fields), private_defaults(kind).keys()
    allows_extra = kind.model_config.get("extra") == "allow"
    has_remark = allows_extra and isinstance(losses, SnapshotCheck)

    def check(value: Any) -> None:
        extra, were_set = getattr(value, "__pydantic_extra__", None), value.__pydantic_fields_set__
        if extra and not allows_extra:
            losses.refuse(f'{name}.{min(extra)} is an extra field, and could not be loaded without `extra="allow"`')
        elif not has_remark and (odd := (were_set.symmetric_difference(extra) if extra else were_set) - fields):
            losses.lose(f"{name}.{min(odd)} must be both an extra field and in `model_fields_set`, or neither")
        if defaults and (deleted := defaults - (getattr(value, "__pydantic_private__", None) or {}).keys()):
            losses.lose(f"{name}.{min(deleted)} was deleted, and would come back with its default")

    return check


class CallCheck(Losses):
    """Checks the arguments of calls. Several threads may use it at once."""

    def __init__(self, forms: Mapping[type, Form], runner: DryRunner) -> None:
        self._runner = runner
        # A converter may normalize an argument, since all replicas get the same one. A setter has already run once.
        self.forms = checking_forms(forms, self, lambda kind: self._dry_run if forms[kind].tag == RECORD else None)

    def lose(self, why: str) -> None:
        """Refuse the call, since its method would get another value than the caller has passed."""
        self.refuse(why)

    def _dry_run(self, value: Any) -> None:
        with suppress(HasFinalizer):
            self._runner.run(self._runner.prepare([value], [f"a {type(value).__name__}"]), self)


class SnapshotCheck(Losses):
    """Checks one snapshot. It notes a loss and lets the encoder go on, since a backup from memory is written anyway."""

    def __init__(self, forms: Mapping[type, Form], runner: DryRunner, warn: Callable[[str], object] | None) -> None:
        """With `warn`, the first converted values of each attribute and class are a sample for `likeness.py`."""
        self._runner, self._warn = runner, warn
        self._sampled = {kind for kind, form in forms.items() if warn and is_converted(form)}
        self.loss = ""
        """The first reason why the state would not come back, with its attribute. Empty if none is known."""
        self._reason = ""
        """The first reason in the attribute that is being encoded."""
        self._taken: defaultdict[type, list[Any]] = defaultdict(list)
        """The values of that attribute that need a dry run."""
        self._groups: list[tuple[str, list[Any]]] = []
        """Such values of the earlier attributes, with one subject for each attribute and class."""
        self._attributes: list[tuple[str, Any]] = []
        self.forms = checking_forms(forms, self, lambda kind: self._taken[kind].append)

    def lose(self, why: str) -> None:
        """Note the reason."""
        self._reason = self._reason or why

    refuse = lose

    def doubt(self, why: str) -> None:
        """Warn of a value that would come back with a difference which may be harmless.

        Only the first such value of a snapshot causes a warning.
        """
        if warn := self._warn:
            self._warn = None
            warn(why)

    def end_attribute(self, place: str, value: Any) -> None:
        """Take note that all values since the last call belong to this attribute."""
        if self._reason and not self.loss:
            self.loss = f"{place}: {self._reason}"
        self._attributes.append((place, value))
        for kind, values in self._taken.items():
            if values:
                self._groups.append((f"{place}: a {kind.__name__}", values.copy()))
                values.clear()

    def dry_runs(self, chunks: Iterable[bytes]) -> Iterator[DryRun]:
        """Prepare the dry runs of the snapshot with these chunks. The state must not change meanwhile."""
        groups, attributes, self._groups, self._attributes = self._groups, self._attributes, [], []
        if self.loss or not groups:
            return
        size_bytes, has_sample = sum(map(len, chunks)), any(type(group[0]) in self._sampled for _, group in groups)
        left_bytes = COPIES_MAX * size_bytes
        with suppress(ValueError):  # a long chain of values is too deep, unless it is encoded in the order of the state
            for each in self._batches(groups):
                if (left_bytes := left_bytes - each.encoded_bytes) < 0:
                    break
                yield each
            else:
                if not has_sample or size_bytes > SMALL_BYTES:
                    return
                groups = []
        subjects, values = zip(*attributes, *((name, each) for name, group in groups for each in group), strict=True)
        with suppress(HasFinalizer):
            yield self._runner.prepare(values, subjects, is_sample=has_sample)

    def _batches(self, groups: list[tuple[str, list[Any]]]) -> Iterator[DryRun]:
        for subject, values in groups:
            with suppress(HasFinalizer):
                for at in range(0, len(values), BATCH_VALUES):
                    batch = values[at : at + BATCH_VALUES]
                    is_sample = not at and type(batch[0]) in self._sampled
                    yield self._runner.prepare(batch, [subject] * len(batch), is_sample=is_sample)

    def run(self, dry_run: DryRun) -> None:
        """Make one of the dry runs, unless a loss is known already."""
        if not self.loss:
            self._runner.run(dry_run, self)
            self.loss = self._reason
