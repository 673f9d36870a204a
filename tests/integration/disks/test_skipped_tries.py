"""`restore --skip` lets no script take effect twice, and omits none that the operator has not named."""

import re

import pytest

import epaxos
from epaxos.kv.machine import PyKv
from epaxos.node.backup.file import open_backup, quiet
from tests.support.backups import without_threads
from tests.support.redis_link import linked_store

pytestmark = pytest.mark.trio

COUNT = "if redis.call('GET', KEYS[1]) == ARGV[1] then string.rep('x', 2e7) end return redis.call('INCR', KEYS[2])"
"""It needs a second try if its first key has the value of its argument."""
SCRIPT = "EVAL", COUNT, 2, "mode", "count", "wrong"
SCENES = {
    "a second try becomes needless": [[("SET", "mode", "wrong")], [SCRIPT]],
    "a second try becomes necessary": [[("SET", "mode", "wrong")], [(*SCRIPT[:-1], "first")]],
    "through another key": [
        [("SET", "source", "wrong")],
        [("COPY", "source", "mode", "REPLACE")],
        [(*SCRIPT[:-1], "first")],
    ],
    "through the whole state": [[("EVAL", "redis.call('SET', 'mode', 'wrong')", 0)], [(*SCRIPT[:-1], "first")]],
    "a first try is skipped": [[("EVAL", "string.rep('x', 2e7) return 'wrong'", 1, "count"), ("INCR", "count")]],
}
"""The pipelines of each scene. The first command is to be skipped, and one of the others raises `count`."""


@pytest.mark.parametrize("scene", SCENES)
async def test_skip_is_refused_until_it_names_the_scripts_that_depend_on_it(autojump_clock, tmp_path, scene):
    async with linked_store() as (cluster, link):
        kv = await link("CA")
        await kv("EVAL", "redis.call('SET', KEYS[1], 'first')", 1, "mode")
        for commands in SCENES[scene]:
            await kv.pipeline(*commands)
        if "whole" not in scene:
            await kv("EVAL", COUNT, 2, "elsewhere", "apart", "never")
        assert await kv("EVAL_RO", "return redis.call('GET', KEYS[1])", 1, "count") == b"1"
        with without_threads():
            await cluster.replicas["CA"].backup(tmp_path / "backup")
    with open_backup(tmp_path / "backup", quiet) as backup:
        wrong = next(batch.name for _, batch in backup.batches() if b"wrong" in batch.data)

    def restore(*skip):
        epaxos.restore(tmp_path / "backup", cluster.config, "CA", data=tmp_path / "new", skip=skip, force=True)
        epaxos.load_state(tmp_path / "new", machine := PyKv())
        return machine

    first = ".".join(map(str, (*wrong, 0)))
    with pytest.raises(epaxos.ConfigError, match="twice or not at all") as refusal:
        restore(first)
    restored = restore(first, *re.findall(r"--skip ([\d.]+\d)", str(refusal.value)))
    assert restored.get(b"count") in ((None, b"1") if "first try" in scene else (None,))
    assert restored.get(b"mode") == b"first"
    assert restored.get(b"apart") == (None if "whole" in scene else b"1")
