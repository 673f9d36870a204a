"""Runs with release 0.2.0: applies the commands in a file and its own calls, and prints those and the snapshot."""

import json
import sys
from pathlib import Path

from epaxos.embedding.machine import ObjectMachine
from epaxos.embedding.schema import schema_of
from tests.compat import objects

if __name__ == "__main__":
    machine, methods = ObjectMachine(objects.Shop), schema_of(objects.Shop).methods
    own = [b"\x81" + methods[name].encode(args, options)[0] for name, args, options in objects.calls("released:")]
    for command in [*map(bytes.fromhex, json.loads(Path(sys.argv[1]).read_text())), *own]:
        machine.apply(command)
    print(json.dumps([[each.hex() for each in own], [each.hex() for each in machine.save()]]))
