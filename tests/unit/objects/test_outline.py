"""A read that changes a value in place is noticed, and no other read is blamed."""

import itertools

import pytest

import epaxos
from epaxos.objects.outline import CONTENT_BYTES_MAX, FIRST_CALLS, Outliner
from epaxos.objects.schema import schema_of
from epaxos.objects.state import ObjectState

pytestmark = pytest.mark.quick


class Stamp:
    """Its converter gives another value each time."""


class Part(epaxos.Replicated):
    def __init__(self):
        self.rows = [[]]


NUMBERS = itertools.count()


class Site(epaxos.Replicated, transient=["cache"], converters={Stamp: (lambda _: next(NUMBERS), lambda _: Stamp())}):
    def __init__(self):
        self.views = {"home": 0}
        self.large = [bytes(CONTENT_BYTES_MAX), 0]
        self.part = Part()
        self.stamp = Stamp()
        self.cache = {}

    @epaxos.reads
    def show(self): ...


def noticed(change, calls=1):
    """Return the numbers of the calls in which a change is noticed."""
    state = ObjectState(Site)
    outliner, found = Outliner(state, schema_of(Site).codec), []
    for number in range(1, calls + 1):
        has_changed = outliner.watch("show")
        change(state.object)
        found += [number] * has_changed()
    return found


def count(site):
    site.views["home"] += 1


def test_change_in_place_is_noticed_in_the_first_calls_and_ever_more_rarely_later():
    assert noticed(count, 70) == [*range(1, FIRST_CALLS + 1), 32, 64]
    assert noticed(lambda site: site.part.rows[0].append(1)) == [1]


def test_change_of_a_size_is_noticed_in_every_call_and_attribute():
    assert noticed(lambda site: site.large.append(1), 20) == list(range(1, 21))


def test_content_of_a_large_attribute_is_not_encoded():
    assert noticed(lambda site: site.large.__setitem__(1, 1)) == []


def test_neither_a_transient_cache_nor_a_varying_converter_is_a_change():
    assert noticed(lambda site: site.cache.update(key=1)) == []
