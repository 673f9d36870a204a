"""The process of one site: a replica under trio, asyncio or threads, which takes calls as JSON lines.

A request is `[ticket, method, arguments]`, and a reply `[ticket, result, error]`. The reply with ticket 0 says that the
replica is open. SIGTERM leaves the replica's block while calls are under way. The end of the input ends the process.
"""

import asyncio
import json
import os
import signal
import sys
import threading
from contextlib import asynccontextmanager, suppress
from functools import partial

import trio

import epaxos
from tests.search.nemesis.ledger import ERRORS
from tests.search.nemesis.service import PLANTED, Service, machine_of

LAST_REPLIES_S = 0.3
"""How long the process outlives its replica, so that the outcomes of the interrupted calls reach the ledger."""


class Program:
    def __init__(self, opening, service_type):
        self._opening, self._service_type, self._printing = opening, service_type, threading.Lock()

    def listen(self):
        with open(0, closefd=False) as lines:  # at its exit, the interpreter would wait for the lock of `sys.stdin`
            for line in lines:
                with suppress(RuntimeError):  # the event loop has ended
                    self._spawn(partial(self._answer, *json.loads(line)))
        os._exit(3)

    def under_trio(self):
        @asynccontextmanager
        async def timeout(seconds):
            with trio.move_on_after(seconds) as scope:
                yield
            if scope.cancelled_caught:
                raise TimeoutError

        async def main():
            soon, serving = trio.lowlevel.current_trio_token().run_sync_soon, trio.CancelScope()
            signal.signal(signal.SIGTERM, lambda *_: soon(serving.cancel))
            with serving:
                async with self._opening as replica:
                    self._serve(replica, timeout, partial(soon, spawn))
                    await replica.serve_forever()
            await trio.sleep(LAST_REPLIES_S)

        def spawn(answer):
            with suppress(RuntimeError):  # the event loop is ending
                trio.lowlevel.spawn_system_task(answer)

        trio.run(main)

    def under_asyncio(self):
        async def main():
            loop = asyncio.get_running_loop()
            loop.add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
            with suppress(asyncio.CancelledError):
                async with self._opening as replica:
                    self._serve(replica, asyncio.timeout, partial(loop.call_soon_threadsafe, spawn))
                    await replica.serve_forever()
            await asyncio.sleep(LAST_REPLIES_S)

        def spawn(answer):
            tasks.add(task := asyncio.create_task(answer()))
            task.add_done_callback(tasks.discard)

        tasks = set()
        asyncio.run(main())

    def under_threads(self):
        def run(answer):
            with suppress(StopIteration):
                answer().send(None)

        if epaxos.__version__ == "0.9.0":  # it sleeps through a signal that another thread receives
            signal.signal(signal.SIGALRM, lambda *_: None)
            signal.setitimer(signal.ITIMER_REAL, 1, 1)
        with suppress(KeyboardInterrupt):
            signal.signal(signal.SIGTERM, signal.default_int_handler)
            with self._opening as replica:
                self._serve(replica, None, lambda call: threading.Thread(target=run, args=[call], daemon=False).start())
                replica.serve_forever()
        signal.setitimer(signal.ITIMER_REAL, 0)

    def _serve(self, replica, timeout, spawn):
        self._service, self._spawn = self._service_type(replica, timeout), spawn
        self._say(0, epaxos.__file__, None)

    async def _answer(self, ticket, method, arguments):
        try:
            self._say(ticket, await getattr(self._service, method)(**arguments), None)
        except Exception as error:  # noqa: BLE001  # the nemesis fails on any kind that it does not expect
            kinds = [each.__name__ for each in type(error).__mro__]
            kind = next((each for each in kinds if each in ERRORS), kinds[0])
            fields = {
                key: getattr(error, key) for key in ("reason", "first", "may_have_applied") if hasattr(error, key)
            }
            self._say(ticket, None, {"kind": kind, "text": str(error), **fields})

    def _say(self, *message):
        with self._printing:
            print(json.dumps(message), flush=True)


def main(name, source_host, data, version, runtime, planted, options):
    def bind(event, arguments):  # the relays tell the regions apart by their source addresses
        if event == "socket.connect":
            with suppress(OSError, TypeError):
                arguments[0].bind((source_host, 0))

    sys.addaudithook(bind)
    machine = [machine_of(version)] if version else []
    opening = epaxos.open_replica(f"{data}.toml", name, *machine, data=data, admin=True, **options)
    program = Program(opening, PLANTED.get(planted, Service))
    threading.Thread(target=program.listen, daemon=True).start()
    getattr(program, f"under_{runtime}")()


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))
