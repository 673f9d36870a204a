"""Data directories of every released format version open whole, and their replicas go on."""

import json
import tarfile
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import trio

import epaxos
from epaxos.kv.parse.command_table import TABLE
from tests.compat import mall, objects, program, till
from tests.compat.releases import HERE, RELEASES, extract

READS = {spec.op for spec in TABLE.values() if "readonly" in spec.flags}

ARCHIVES = sorted((HERE / "data").glob("*.tar.xz"))
WITH_BACKUPS = [each for each in ARCHIVES if not each.name.startswith("0.1.0")]
OBJECTS = sorted((HERE / "data" / "objects").glob("*.tar.xz"))
MALLS = sorted((HERE / "data" / "mall").glob("*.tar.xz"))
TILLS = sorted((HERE / "data" / "till").glob("*.tar.xz"))


def version_of(archive: Path) -> str:
    return archive.name.removesuffix(".tar.xz").partition("-")[0]


@pytest.mark.quick
def test_every_release_has_directories() -> None:
    versions = {version_of(archive) for archive in ARCHIVES}
    assert versions == {release.version for release in RELEASES}


class Written(NamedTuple):
    """One archive, unpacked."""

    folder: Path
    protocol: str
    machine: str
    known: dict[str, Any]
    """What the release said of it."""


def mark_of(archive: Path) -> pytest.MarkDecorator:
    """Every change opens the EPaxos directories of the first release, and all directories of the last one."""
    version, protocol, _ = archive.name.split("-")
    if protocol == "epaxos" and version in (RELEASES[0].version, RELEASES[-1].version):
        return pytest.mark.quick
    return pytest.mark.thorough if version == RELEASES[-1].version else pytest.mark.slow


def first_and_last(archives: list[Path], mark: pytest.MarkDecorator) -> list[Any]:
    """Every change checks the archives of the first and of the last release among these."""
    versions = [each.version for each in RELEASES if each.version in map(version_of, archives)]
    ends = (versions[0], versions[-1])
    return [
        pytest.param(path, id=path.name, marks=mark if version_of(path) in ends else pytest.mark.slow)
        for path in archives
    ]


@pytest.fixture(
    params=[pytest.param(path, marks=mark_of(path)) for path in ARCHIVES],
    ids=lambda path: path.name.removesuffix(".tar.xz"),
)
def written(request: pytest.FixtureRequest, tmp_path: Path) -> Written:
    """The directories of three replicas that were killed in the middle of a load."""
    return unpack(request.param, tmp_path)


def unpack(path: Path, folder: Path) -> Written:
    with tarfile.open(path) as archive:
        extract(archive, folder)
    name = path.name.removesuffix(".tar.xz")
    known = json.loads((HERE / "data" / f"{name}.json").read_text(encoding="utf-8"))
    _, protocol, machine = name.split("-")
    return Written(folder, protocol, machine, known)


@pytest.mark.trio
async def test_directories_of_a_release_open_whole(written: Written) -> None:
    """Values, log entries with their cursors and outcomes of sessions are those that the release itself gave."""
    folder, protocol, machine, known = written
    if machine != "notes":  # releases gave reads as entries, under EPaxos only
        known["logs"] = {name: [each for each in log if each[1] not in READS] for name, log in known["logs"].items()}
    assert await program.read(folder, protocol, machine, known) == known["seen"]

    async with program.users(folder, protocol, machine) as (asked, _):
        for at in range(len(program.NAMES)):
            await asked.say(at, asked.more("later"))
            assert machine != "types" or await asked.has_script(at)
    seen = await program.read(folder, protocol, machine, known)
    assert seen["values"].pop("later")[-1] == "x" * len(program.NAMES)
    assert seen == known["seen"], "what this version wrote, it opens as well"


@pytest.mark.trio
@pytest.mark.parametrize("path", first_and_last(WITH_BACKUPS, pytest.mark.thorough))
async def test_a_backup_of_a_release_is_restored_whole(path: Path, tmp_path: Path) -> None:
    folder, protocol, machine, known = unpack(path, tmp_path)
    kind, name = program.USERS[machine], program.NAMES[0]
    alone = "[[replica]]".join(program.cluster(protocol).split("[[replica]]")[:2])
    report = epaxos.restore(folder / program.BACKUP, epaxos.Config.parse(alone), name, data=folder / "restored")
    config = epaxos.Config.parse(f'cluster_id = "{report["cluster_id"]}"\n{alone}')
    with trio.fail_after(program.WITHIN_S):
        async with epaxos.open_replica(config, name, kind.machine(), data=folder / "restored") as replica:
            asked = kind(config, [replica])
            async with asked.served():
                assert await asked.everything(0) == known["backed_up"]


@pytest.mark.quick
@pytest.mark.trio
@pytest.mark.parametrize("path", OBJECTS, ids=lambda path: path.name)
async def test_a_replicated_object_of_a_release_opens_whole(path: Path, tmp_path: Path) -> None:
    with tarfile.open(path) as archive:
        extract(archive, tmp_path)
    epaxos.load_state(tmp_path / program.BACKUP, backed_up := objects.Shop())
    assert backed_up.everything() == objects.expected()
    async with objects.running(objects.Shop, tmp_path) as handles:
        assert [await handle.everything() for handle in handles] == [objects.expected()] * len(handles)
        await handles[0].pay("saved:plain")
        assert (await handles[1].everything())["orders"]["saved:plain"].status is objects.Status.PAID


@pytest.mark.trio
@pytest.mark.parametrize("path", first_and_last(MALLS, pytest.mark.quick))
async def test_parts_times_random_numbers_and_outcomes_are_those_of_the_release(path: Path, tmp_path: Path) -> None:
    with tarfile.open(path) as archive:
        extract(archive, tmp_path)
    known = json.loads((tmp_path / mall.NOTE).read_text(encoding="utf-8"))
    epaxos.load_state(tmp_path / program.BACKUP, backed_up := mall.Mall())
    assert backed_up.everything() == known["state"]
    async with objects.running(mall.Mall, tmp_path) as handles:
        assert [await handle.everything() for handle in handles] == [known["state"]] * len(handles)
        assert await mall.outcomes(handles[0], known["cursor"]) == known["outcomes"]
        assert [await handles[1].locks.holder(name) for name in ("saved", "logged")] == ["ann", "ann"]


@pytest.mark.trio
@pytest.mark.parametrize("path", first_and_last(MALLS, pytest.mark.quick))
async def test_a_migrated_object_of_a_release_gets_only_the_migrations_that_it_lacks(path, tmp_path):
    def add_a_lot(state):
        state["lots"]["added"] = [len(state["lots"])]

    class Later(mall.Mall, stored_as={"draws": "lots"}, migrations=[lambda state: state["lots"].clear(), add_a_lot]):
        machine_name = "Mall"

        @epaxos.reads
        def lots(self):
            return sorted(self.draws), self.draws["added"]

    with tarfile.open(path) as archive:
        extract(archive, tmp_path)
    lots = 2 if path.name.startswith("0.3.0") else 4  # what each release gives on its own directories
    async with objects.running(Later, tmp_path) as handles:
        for handle in handles:
            assert await handle.lots() == (["added", "also logged", "also saved", "logged", "saved"], [lots])


@pytest.mark.trio
@pytest.mark.parametrize("path", first_and_last(TILLS, pytest.mark.quick))
async def test_each_call_of_a_release_keeps_the_version_of_its_method(path: Path, tmp_path: Path) -> None:
    with tarfile.open(path) as archive:
        extract(archive, tmp_path)
    epaxos.load_state(tmp_path / program.BACKUP, backed_up := till.TillWithFee())
    assert backed_up.total() == till.TOTAL - (3 - 1)
    async with objects.running(till.TillWithFee, tmp_path) as handles:
        assert [await handle.total() for handle in handles] == [till.TOTAL] * len(handles)
        await handles[0].add(10)
        assert await handles[1].total() == till.TOTAL + 9
