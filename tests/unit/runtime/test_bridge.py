"""The bridge: Ctrl-C, a stop and the other thread at every instruction of a call, and generated mixes of calls."""

import asyncio
import contextvars
import itertools
import random
import signal
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress

import pytest
import trio
import trio.testing

from epaxos.errors import Rejected, Unknown
from epaxos.runtime import bridge as module
from epaxos.runtime.bridge import Bridge
from tests.conftest import WITHIN_S


@contextmanager
def running():
    bridge = Bridge("replica", nullcontext)
    bridge.start()
    try:
        bridge.opened.result(WITHIN_S)
        yield bridge
    finally:
        stop(bridge)
    assert bridge.failure is None and not bridge._calls


def stop(bridge):
    bridge.end()
    bridge.join()


async def echo(value):
    return value


class Work:
    """A call that lasts until it is released, and notes what has become of it."""

    def __init__(self):
        self.began, self.ended, self.release, self.runs = threading.Event(), threading.Event(), trio.Event(), 0

    async def __call__(self, outcome=None):
        self.runs += 1
        self.began.set()
        try:
            await self.release.wait()
        finally:
            self.ended.set()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome


def catch_up(bridge):
    """Return when the trio thread has done all that it was woken for. This bypasses the mailbox, and wakes no job."""
    token = bridge._inward.schedule.__self__
    trio.from_thread.run(trio.testing.wait_all_tasks_blocked, trio_token=token)


@contextmanager
def at_instruction(number, action):
    """Call `action` before this thread runs that instruction of bridge.py. Give a list, which is empty if none came."""
    seen, hit = itertools.count(), []

    def trace(frame, event, arg):
        if frame.f_code.co_filename != module.__file__:
            return None
        frame.f_trace_opcodes = True
        if event in ("call", "opcode") and next(seen) == number:
            hit.append(frame.f_code.co_name)
            action()
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        yield hit
    finally:
        sys.settrace(before)


def instructions(scene):
    """Run `scene(number)` for each number until it reaches no instruction. Return the functions that it has hit."""
    return {hit[0] for hit in itertools.takewhile(bool, map(scene, itertools.count()))}


def ctrl_c():
    raise KeyboardInterrupt


@pytest.fixture
def loop():
    loop = asyncio.new_event_loop()
    yield loop
    loop.close()


@pytest.fixture(params=["block", "wait", "call"])
def ask(request, loop):
    """Make a call in one of the three ways, and return its result."""
    return {
        "block": Bridge.block,
        "wait": lambda bridge, *call: loop.run_until_complete(bridge.wait(*call)),
        "call": lambda bridge, *call: bridge.call(*call).result(WITHIN_S),
    }[request.param]


def test_after_ctrl_c_at_any_instruction_other_calls_are_answered(ask):
    def scene(number):
        with suppress(KeyboardInterrupt), at_instruction(number, ctrl_c) as hit:
            assert ask(bridge, echo, "mine") == "mine" and not hit
        catch_up(bridge)
        assert bridge.call(echo, number).result(WITHIN_S) == number == ask(bridge, echo, number)
        return hit

    with running() as bridge:
        assert {"_post", "post", "_wake"} <= instructions(scene)


def test_a_call_at_any_depth_near_the_end_of_the_stack_leaves_the_bridge_working():
    def dive():
        with suppress(RecursionError):
            return dive()
        return bridge.block(echo, "deep", timeout_s=WITHIN_S)

    with running() as bridge:
        assert dive() == "deep" and bridge.block(echo, 1, timeout_s=WITHIN_S) == 1


def test_a_signal_handler_may_call_at_any_instruction_of_a_call(ask):
    def scene(number):
        with at_instruction(number, lambda: bridge.block(echo, "handler", timeout_s=WITHIN_S)) as hit:
            assert ask(bridge, echo, number) == number
        return hit

    with running() as bridge:
        assert "_wake" in instructions(scene)


def test_ctrl_c_at_any_instruction_cancels_the_call_that_a_thread_has_posted(monkeypatch):
    class Interrupted:
        """The queue in which the thread waits for its outcome. The last interrupt comes there."""

        put = None

        def get(self, timeout):
            sys.settrace(None)
            ctrl_c()

    def scene(number):
        work = Work()
        with pytest.raises(KeyboardInterrupt), at_instruction(number, ctrl_c) as hit:
            bridge.block(work)
        catch_up(bridge)
        assert work.began.is_set() == work.ended.is_set() and not bridge._calls
        return hit and [work.runs]

    monkeypatch.setattr(module, "SimpleQueue", Interrupted)
    with running() as bridge:
        assert instructions(scene) == {0, 1}


def test_ctrl_c_at_any_instruction_of_a_delivery_loses_no_outcome_of_asyncio(loop):
    async def post():
        tasks = [loop.create_task(bridge.wait(echo, each)) for each in range(3)]
        await asyncio.sleep(0)
        return tasks

    def scene(number):
        with held(bridge):
            tasks = loop.run_until_complete(post())
        catch_up(bridge)
        with suppress(KeyboardInterrupt), at_instruction(number, ctrl_c) as hit:
            loop.call_soon(loop.stop)
            loop.run_forever()
        with suppress(RuntimeError):  # the stop that the interrupt has left
            loop.run_until_complete(asyncio.sleep(0))
        if number < 3:  # before `try`, so that only the next call repeats the wake-up
            assert loop.run_until_complete(bridge.wait(echo, 7)) == 7
        assert loop.run_until_complete(asyncio.wait_for(asyncio.gather(*tasks), WITHIN_S)) == [0, 1, 2]
        return hit

    with running() as bridge:
        assert instructions(scene) == {"_run", "_set_result"}


@contextmanager
def held(bridge):
    """Keep the trio thread busy for a block."""
    began, free = threading.Event(), threading.Event()
    bridge.soon(lambda: (began.set(), free.wait(WITHIN_S)))
    assert began.wait(WITHIN_S)
    try:
        yield
    finally:
        free.set()


@pytest.mark.parametrize("is_awake", [False, True])
def test_the_loop_may_run_the_jobs_at_any_instruction_of_a_post(is_awake):
    def scene(number):
        scheduled, done = [], []
        mailbox = module._Mailbox(scheduled.append)

        def serve():
            while scheduled:
                scheduled.pop()()

        mailbox.post(lambda: done.append(1))
        if not is_awake:
            serve()
        with at_instruction(number, serve) as hit:
            mailbox.post(lambda: done.append(2))
        serve()
        mailbox.post(lambda: done.append(3))
        serve()
        assert done == [1, 2, 3]
        return hit

    assert "post" in instructions(scene)


def test_another_thread_may_post_at_any_instruction_of_a_run_of_the_jobs():
    def scene(number):
        scheduled, done = [], []
        mailbox = module._Mailbox(scheduled.append)
        mailbox.post(lambda: done.append(1))
        with at_instruction(number, lambda: mailbox.post(lambda: done.append(2))) as hit:
            while scheduled:
                scheduled.pop()()
        assert done == [1, 2][: 1 + len(hit)]
        return hit

    assert instructions(scene) == {"_run"}


def test_a_stop_at_any_instruction_rejects_a_call_exactly_if_it_has_not_run(ask):
    def scene(number):
        work = Work()

        async def stopping():
            bridge.end()
            await work()

        with (
            running() as bridge,
            pytest.raises((Rejected, Unknown)) as raised,
            at_instruction(number, lambda: stop(bridge)) as hit,
        ):
            ask(bridge, stopping)
        assert (raised.type, work.runs) in ((Rejected, 0), (Unknown, 1))
        return hit and [raised.type]

    assert Rejected in instructions(scene)


@pytest.mark.parametrize("timeout_s", [-1, 0, 0.01])
def test_a_timeout_cancels_the_call(timeout_s):
    with running() as bridge:
        with pytest.raises(Unknown, match=f"no reply within {timeout_s} s"):
            bridge.block(work := Work(), timeout_s=timeout_s)
        assert work.ended.wait(WITHIN_S)


def test_calls_on_both_sides_of_a_stop_cross_together():
    with running() as bridge:
        with held(bridge):
            before = bridge.call(Work())
            bridge.end()
            after = bridge.call(work := Work())
        assert isinstance(before.exception(WITHIN_S), Unknown)
        assert isinstance(after.exception(WITHIN_S), Rejected) and not work.runs


@pytest.mark.parametrize("seed", range(30))
def test_each_of_many_calls_gets_its_own_outcome_through_cancellations_and_a_stop(seed):
    """Tasks are used again, so a late cancellation or a result could reach the wrong call."""
    rng, calls = random.Random(seed), []

    class Caller:
        def __init__(self, bridge, pool):
            self.work, self.is_cancelled, self.is_released = Work(), False, False
            self.outcome = rng.choice([len(calls), KeyError(len(calls))])
            self.kind = rng.choice(["wait", "call", "block"])
            self.future = asyncio.ensure_future(
                {
                    "wait": bridge.wait,
                    "call": lambda *call: asyncio.wrap_future(bridge.call(*call)),
                    "block": lambda *call: asyncio.wrap_future(pool.submit(bridge.block, *call)),
                }[self.kind](self.work, self.outcome)
            )

    async def main(bridge, pool):
        for _ in range(150):
            step, one = rng.random(), rng.choice(calls[-6:] or [None])
            if step < 0.3 or one is None:
                calls.append(Caller(bridge, pool))
            elif step < 0.6:
                one.is_released = bridge.soon(one.work.release.set)
            elif step < 0.75 and one.kind != "block":
                one.is_cancelled |= one.future.cancel()
            elif step < 0.85:
                catch_up(bridge)
            else:
                await asyncio.sleep(0)
        if is_gentle := seed % 2:
            await asyncio.wait([each.future for each in calls if each.is_released or each.is_cancelled])
            while bridge._inward._waking:  # noqa: ASYNC110  # a cancellation may rely on a pool thread's wake-up
                await asyncio.sleep(0)
            catch_up(bridge)
            for each in calls:
                assert each.work.ended.is_set() == (each.work.runs and (each.is_released or each.is_cancelled))
        bridge.end()
        calls.append(Caller(bridge, pool))
        await asyncio.wait([each.future for each in calls])
        for each in calls:
            assert each.work.runs <= 1 and each.future.cancelled() == each.is_cancelled
            if not each.is_cancelled:
                got = each.future.exception() or each.future.result()
                assert each.is_released if got is each.outcome else not (is_gentle and each.is_released)
                assert got is each.outcome or type(got) is (Unknown if each.work.runs else Rejected)

    with ThreadPoolExecutor(150) as pool, running() as bridge:
        asyncio.run(asyncio.wait_for(main(bridge, pool), WITHIN_S))


@pytest.mark.parametrize("is_swallowed", [False, True], ids=["too late", "swallowed"])
def test_a_cancellation_does_not_reach_the_next_call_of_the_task(is_swallowed):
    async def first():
        if is_swallowed:
            with suppress(trio.Cancelled):
                await trio.sleep_forever()

    with running() as bridge:
        with held(bridge):
            future = bridge.call(first)
            (call,) = bridge._calls
            if is_swallowed:
                future.cancel()
        catch_up(bridge)
        following = bridge.call(work := Work(), "next")
        assert work.began.wait(WITHIN_S)
        bridge.soon(call.cancel)
        bridge.soon(work.release.set)
        assert following.result(WITHIN_S) == "next"


def test_a_call_sees_nothing_of_the_last_one_in_its_task():
    variable = contextvars.ContextVar("variable", default="unset")

    async def swap(value):
        before = variable.get()
        variable.set(value)
        await trio.lowlevel.checkpoint()
        return before, variable.get()

    with running() as bridge:
        assert [bridge.block(swap, each) for each in "ab"] == [("unset", "a"), ("unset", "b")]


def test_idle_tasks_hold_no_call_and_end(monkeypatch):
    async def tasks_end():
        while bridge._nursery.child_tasks - {trio.lowlevel.current_task()}:  # noqa: ASYNC110
            await trio.sleep(0.005)

    with running() as bridge:
        bridge.block(echo, large := Work())
        large = weakref.ref(large)
        catch_up(bridge)
        assert large() is None
    monkeypatch.setattr(module, "IDLE_S", 0.01)
    with running() as bridge:
        for _ in range(2):
            with held(bridge):
                futures = [bridge.call(trio.sleep, 0) for _ in range(100)]
            assert not any(future.result(WITHIN_S) for future in futures)
            bridge.block(tasks_end, timeout_s=WITHIN_S)


def test_several_loops_call_at_once_and_one_may_close_before_its_outcome(loop):
    async def many(name):
        return [await bridge.wait(echo, name) for _ in range(50)]

    with running() as bridge, ThreadPoolExecutor(3) as pool:
        waiting = bridge.wait(work := Work())

        async def begin():
            waiting.send(None)

        loop.run_until_complete(begin())
        loop.close()
        bridge.soon(work.release.set)
        assert list(pool.map(lambda name: asyncio.run(many(name)), "abc")) == [[name] * 50 for name in "abc"]
        waiting.close()


def test_calls_begin_in_the_order_in_which_they_were_made():
    begun = []

    async def note(number):
        begun.append(number)

    with running() as bridge:
        for size in range(2, 30):  # each round has idle tasks, and a new one
            posted = threading.Event()
            bridge.soon(posted.wait, WITHIN_S)
            futures = [bridge.call(note, number) for number in range(size)]
            posted.set()
            for future in futures:
                future.result(WITHIN_S)
            assert begun == list(range(size))
            begun.clear()


def test_blocked_caller_handles_a_signal_that_another_thread_has_received():
    handled = threading.Event()

    async def take_signal():
        await trio.sleep(0.05)  # the caller gives no sign that it is blocked
        signal.pthread_kill(threading.get_ident(), signal.SIGUSR2)
        return handled.wait(WITHIN_S)

    before = signal.signal(signal.SIGUSR2, lambda *_: handled.set())
    try:
        with running() as bridge:
            assert bridge.block(take_signal)
    finally:
        signal.signal(signal.SIGUSR2, before)
