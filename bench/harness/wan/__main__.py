"""The process of the relay. It calls its parent at a port, answers each line of JSON, and ends with that connection."""

import json
import socket
import sys
from contextlib import nullcontext

from epaxos.bench.harness.wan.loop import Loop
from epaxos.bench.harness.wan.relay import HOST, Relay
from epaxos.runtime import system
from epaxos.topology.lab.namespaces import prompt


def serve(port: int, *, is_prompt: bool) -> None:
    """Run a relay for the parent at this port."""
    system.allow_files(1 << 20)
    loop = Loop()
    relay = Relay(loop)
    control = socket.create_connection((HOST, port))
    lines = control.makefile("rw", encoding="utf-8")

    def answer() -> None:
        if not (line := lines.readline()):  # the parent sends no further line before it has the answer
            raise SystemExit
        method, arguments, keywords = json.loads(line)
        print(json.dumps(getattr(relay, method)(*arguments, **keywords)), file=lines, flush=True)

    loop.on_readable(control, answer)
    with prompt() if is_prompt else nullcontext():
        while True:
            loop.step()


if __name__ == "__main__":
    serve(int(sys.argv[1]), is_prompt="prompt" in sys.argv)
