"""Both recipes of the page on several clusters, as printed, on free ports."""

import shlex
import subprocess
import sys
from contextlib import ExitStack, chdir, suppress
from types import SimpleNamespace

import pytest
import redis

from epaxos import SyncClient
from tests.conftest import WITHIN_S
from tests.e2e.deploy.hosts import DEPLOY, needs, until
from tests.e2e.pages import blocks, other_ports

pytestmark = pytest.mark.e2e

PAGE = DEPLOY.parent / "docs" / "how-to" / "use-several-clusters.md"
SITES = ("CA", "VA", "IR")


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    """The blocks of the page by kind, in a folder with its files. Both clusters run."""
    folder = tmp_path_factory.mktemp("clusters")
    moved = other_ports([7401, 6401, 9401, 7411, 6411, 9411, 6379, 22222], count=3)
    kinds = {}
    for block in blocks(PAGE):
        kinds.setdefault(block.kind, []).append(moved(block.text))
        if block.file:
            (folder / block.file).write_text(moved(block.text))

    def start(*words):
        process = stack.enter_context(subprocess.Popen(words, cwd=folder, stderr=subprocess.DEVNULL))
        stack.callback(process.kill)
        return process

    def run(line):
        subprocess.run(f"{sys.executable} -m {line}", shell=True, cwd=folder, check=True, timeout=2 * WITHIN_S)

    with ExitStack() as stack:
        for line in kinds["sh"][0].splitlines():
            run(line)
        replica = (sys.executable, "-m", "epaxos", "replica", "--exit-with-parent")
        replicas = {
            (name, site): start(*replica, site, "--config", f"{name}.toml", "--data", name + site)
            for name in "ab"
            for site in SITES
        }
        for name in "ab":
            run(f"epaxos status --config {name}.toml --wait {WITHIN_S}")
        yield SimpleNamespace(folder=folder, kinds=kinds, start=start, replicas=replicas, moved=moved)


def keys_of(page, name, pattern):
    with SyncClient(page.folder / f"{name}.toml") as client:
        return {key.decode() for key in client.execute("KEYS", pattern)}


def test_native_clients_put_each_key_into_one_cluster(page):
    with chdir(page.folder):
        for _ in range(2):
            exec(page.kinds["python"][0], {})
    a, b = (keys_of(page, name, "visits:*") for name in "ab")
    assert a and b and sorted([*a, *b]) == ["visits:cart", "visits:home", "visits:shop"]


def answers(call, *arguments):
    with suppress(redis.RedisError):
        return call(*arguments)


@needs("haproxy")
@needs("nutcracker")
def test_twemproxy_spreads_keys_and_outlives_a_replica_but_moves_no_key(page):
    for line in page.kinds["sh"][1].splitlines():
        page.start(*shlex.split(line.removesuffix(" &")))
    with redis.Redis("127.0.0.1", int(page.moved("6379")), protocol=2, driver_info=None) as probe:
        until(lambda: answers(probe.mget, [f"{at}:key" for at in range(40)]))
    program = {}
    exec(page.kinds["python"][1], program)
    with program["kv"] as kv:
        assert kv.get("runs") == b"1" and not kv.exists("nightly")
        values = {f"key:{at}": b"%d" % at for at in range(40)}
        assert kv.mset(values) and kv.mget(values) == list(values.values())
        a, b = (keys_of(page, name, "key:*") for name in "ab")
        assert min(len(a), len(b)) > 12 and sorted([*a, *b]) == sorted(values), "keys that differ at the end spread too"
        assert kv.exists(min(a), min(b)) == 1, "the page warns that only the first key chooses the cluster"
        assert kv.eval("return redis.call('MSET', KEYS[1], 1, KEYS[2], 2)", 2, "{7}:cart", "{7}:orders")
        assert kv.pipeline(transaction=False).get("{7}:cart").incr("{7}:orders").execute() == [b"1", 3]
        for line in ("MULTI", "BLPOP q 1", "PUBLISH c m", "XADD s * k v", "SCAN 0", "EPAXOS STATUS"):
            with pytest.raises(redis.ConnectionError):
                kv.execute_command(*line.split())

        page.replicas["a", "CA"].kill()
        page.replicas["a", "CA"].wait()
        until(lambda: answers(kv.mget, values) == list(values.values()))

        for site in SITES:
            page.replicas["b", site].kill()
            page.replicas["b", site].wait()
        for _ in range(5):  # more failures than twemproxy needs to eject a server
            with pytest.raises(redis.RedisError):
                kv.get(min(b))
        until(lambda: answers(kv.get, min(a)) == values[min(a)])
