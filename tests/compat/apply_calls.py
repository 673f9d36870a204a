"""Runs with release 0.2.0: applies some calls, and prints their commands and the snapshot."""

import json

from epaxos.embedding.machine import ObjectMachine
from epaxos.embedding.schema import schema_of
from tests.compat import objects

if __name__ == "__main__":
    machine, methods = ObjectMachine(objects.Shop), schema_of(objects.Shop).methods
    own = [b"\x81" + methods[name].encode(args, options)[0] for name, args, options in objects.calls("released:")]
    for command in own:
        machine.apply(command)
    print(json.dumps([[each.hex() for each in own], [each.hex() for each in machine.save()]]))
