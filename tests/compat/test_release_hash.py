"""The hash of a release is a stored format: each later release of epaxos must compute the pinned ones.

Otherwise a start after `kill -9` would refuse unedited code.
"""

import sys

from epaxos.machines.release import release_of
from tests.support.releases import module_of

PROGRAM = '''
"""A shop."""
import epaxos
from decimal import Decimal as Money

type Prices = dict[str, Money]

class Shop(epaxos.Replicated):
    LIMITS = {"a": 1 << 70, "b": -0.5, "c": b"\\\\xff", "ü": None}

    @epaxos.writes("order")
    def buy[T](self, order: T, *more, price=2j, **rest) -> str:
        match order:
            case [first, *_] | {"id": first} if first:
                return f"{first!r:>{price}}"
        try:
            return [each for each in more] if False else (lambda x, /: x[1:])(t"{order}")
        except* ValueError as error:
            raise KeyError from error
'''
PINNED = {(3, 14): "12cf4e1f7391f652", (3, 15): "4932308ceea9abb7"}


def test_hash_of_a_release_is_that_which_logs_have():
    assert release_of([module_of(PROGRAM).Shop]).hash == PINNED[sys.version_info[:2]]
