"""One replica of a plain log, or of a machine that keeps its commands, under any release.

`python -m tests.compat.log_replica FILE NAME DATA [with-machine]` prints the value of each expression that it reads
from stdin.
"""

import itertools
import pickle
import sys

import epaxos


class Commands(epaxos.StateMachine):
    """Keeps every command but `?`, which lists them."""

    def __init__(self):
        self.commands = []

    def apply(self, command):
        if command != b"?":
            self.commands.append(command)
        return b" ".join(self.commands)

    def save(self):
        return list(self.commands)

    def load(self, chunks):
        self.commands = list(chunks)


if __name__ == "__main__":
    machine = [Commands] if sys.argv[4:] else []
    with epaxos.open_replica(*sys.argv[1:3], *machine, data=sys.argv[3], admin=True) as replica:
        for line in sys.stdin:
            print(repr(eval(line, {"replica": replica, "itertools": itertools, "pickle": pickle})), flush=True)
