"""Arguments of odd types at each public entry: none stops a replica, and both builds answer alike."""

import json
import os
import subprocess
import sys
from enum import Enum
from functools import cache

import pytest

from epaxos.client.link import encode
from tests.support.levels import ROOT
from tests.support.odd_arguments import ENTRIES, ODD, PLAIN, Shelf, outcomes


@cache
def odd_outcomes(entry):
    return outcomes(entry, ODD)


# An object keeps the types of its arguments, and refuses a class that it could not restore.
@pytest.mark.parametrize("entry", [name for name, (machine, _) in ENTRIES.items() if machine is not Shelf])
def test_instance_of_a_subclass_counts_as_its_plain_value(entry):
    assert odd_outcomes(entry).items() >= outcomes(entry, PLAIN).items()


@pytest.mark.parametrize("entry", ["machine: propose", "machine: propose, writes", "machine: read", "log: append, key"])
def test_command_or_key_of_another_type_is_refused(entry):
    taken = {name for name, outcome in odd_outcomes(entry).items() if not outcome.startswith("raises")}
    assert taken - {"None"} == {name for name, value in ODD.items() if isinstance(value, bytes)}


def test_client_sends_the_value_of_an_enum():
    assert encode((Enum("Size", {"LARGE": 3}, type=int).LARGE,)) == encode((3,))


def test_interpreted_build_answers_as_this_one():
    words = [sys.executable, "-m", "tests.support.odd_arguments"]
    done = subprocess.run(words, cwd=ROOT, env=os.environ | {"EPAXOS_PURE": "1"}, stdout=subprocess.PIPE, check=True)
    assert json.loads(done.stdout) == {entry: odd_outcomes(entry) for entry in ENTRIES}
