"""How the package is built: imports go one way, pure code cannot wait, and shared code knows no protocol by name."""

import ast
import re
from collections import Counter
from graphlib import TopologicalSorter
from pathlib import Path
from typing import Final

import pytest

from epaxos.protocols.registry import PROTOCOLS
from tests.support.modules import MODULES, ROOT, imported, imports

pytestmark = pytest.mark.thorough

TOP_MAX: Final = 15
FOLDER_MAX: Final = 25
TESTS_MAX: Final = 30
PLAIN_ROOMS: Final = (
    "protocols",
    "engine",
    "storage",
    "client",
    "node/calls",
    "node/deploys",
    "node/health",
    "node/ports",
)
PACKED_MAX: Final = 26
"""The assignments there of several values at once. Each is one idea, such as taking a list and resetting it."""

PURE_ROOMS: Final = ("epaxos.engine", "epaxos.protocols", "epaxos._ext.scc")
LOADERS: Final = {"epaxos.runtime.accel", "epaxos.runtime.imports", "epaxos.machines.release", "pkgutil"}
"""They find modules when the package is imported or a class is defined. Pure code has them do nothing afterwards."""
HARMLESS: Final = {
    *("abc", "array", "bisect", "cbor2", "collections", "contextlib", "cython", "dataclasses"),
    *("enum", "functools", "hashlib", "heapq", "itertools", "operator", "re", "struct", "typing"),
    *("types", "weakref", "zlib", "zlib_ng"),
}
"""What pure code may import: nothing here waits, reads a clock, opens a file or draws random numbers."""

ARCHITECTURE: Final = (ROOT.parent / "docs/explanation/architecture.md").read_text(encoding="utf-8")
ORDER: Final = tuple(re.findall(r"(?m)^\| `(\w+)/` \|", ARCHITECTURE))
"""The folders of the package. Each imports only those before it."""
NODE_ORDER: Final = (
    *("config", "observe", "security", "monitor", "peers", "backup"),
    *("membership", "health", "calls", "ports", "deploys", "embedding"),
)
ENGINE_ORDER: Final = ("sessions", "epochs", "batching", "expiry", "apply", "log", "snapshot", "learner", "leases")
"""The folders of the engine. Each imports only those before it, and `ENGINE_SHARED`."""
ENGINE_SHARED: Final = {
    "alarms",
    "backoff",
    "cluster_clock",
    "freshness",
    "gate",
    "output",
    "space",
    "submission",
    "turn",
}

SHARED_ROOMS: Final = ("engine", "node", "storage", "net", "runtime", "kv/server", "client")
UNSHARED: Final = ("config", "observe", "backup")
"""The folders of the node that name protocols: in settings, in the status, and to run them for a recovery."""
SHARED: Final = [
    path for room in SHARED_ROOMS for path in sorted((ROOT / room).rglob("*.py")) if path.parent.name not in UNSHARED
]
NAME: Final = rf"""(?<!b)["'](?:{"|".join(PROTOCOLS)})["']"""
COMPARED: Final = r" (?:==|!=|in|not in) [([{]?"
BRANCH: Final = re.compile(rf"""\bprotocol{COMPARED}["']|(?:{COMPARED}|startswith\(|case ){NAME}|{NAME}{COMPARED}""")
NAMED: Final = re.compile(r"""["']raft["']|epaxos\.protocols\.(?:epaxos|raft)|_ext\.scc|execution\.total""")


def test_no_two_modules_import_each_other_also_not_through_others() -> None:
    TopologicalSorter({name: found & MODULES.keys() for name, found in imports().items()}).prepare()


def _parts_imported(package: str, part: str) -> set[str]:
    """Return the other modules and folders directly in `package` that its module or folder `part` imports."""
    found = {each for name in MODULES if f"{name}.".startswith(f"{package}.{part}.") for each in imports()[name]}
    inside = (each.removeprefix(f"{package}.") for each in found if each.startswith(f"{package}."))
    return {each.partition(".")[0] for each in inside} - {part}


def _upward(package: str, order: tuple[str, ...]) -> set[tuple[str, str]]:
    return {(low, high) for i, low in enumerate(order) for high in _parts_imported(package, low) & {*order[i:]}}


def test_a_folder_imports_only_those_above_it_in_the_architecture() -> None:
    assert {path.parent.name for path in ROOT.glob("*/__init__.py")} == {*ORDER, "_ext"}
    assert len(ORDER) <= TOP_MAX
    assert _upward("epaxos", ORDER) == set()


def test_the_package_opens_with_the_same_map() -> None:
    assert tuple(re.findall(r"(?m)^ +(\w+)/ ", _docstring(ROOT / "__init__.py"))) == ORDER


def test_a_loose_module_imports_no_folder_but_the_lowest_two() -> None:
    loose = {path.stem for path in ROOT.glob("[a-z]*.py")}
    assert {each for name in loose for each in _parts_imported("epaxos", name)} <= {*loose, *ORDER[:2], "_ext"}


def test_a_folder_of_the_node_imports_only_those_before_it() -> None:
    assert {path.parent.name for path in (ROOT / "node").glob("*/__init__.py")} == set(NODE_ORDER)
    assert _upward("epaxos.node", NODE_ORDER) == set()


def test_the_unit_tests_have_the_folders_of_the_package(repository: Path) -> None:
    folders = {path.relative_to(repository).parts[2] for path in repository.glob("tests/unit/*/**/test_*.py")}
    assert folders <= {*ORDER, "repository"}


def test_a_folder_of_the_engine_imports_only_those_below_it() -> None:
    assert {path.parent.name for path in (ROOT / "engine").glob("*/__init__.py")} == set(ENGINE_ORDER)
    for rank, folder in enumerate(ENGINE_ORDER):
        assert _parts_imported("epaxos.engine", folder) <= {*ENGINE_ORDER[:rank], *ENGINE_SHARED}, folder


def test_pure_code_imports_nothing_that_can_wait() -> None:
    reached: set[str] = set()
    left = [name for name in MODULES if name.startswith(PURE_ROOMS)]
    while left:
        name = left.pop()
        if name in reached | LOADERS:
            continue
        reached.add(name)
        left += imports()[name] & MODULES.keys()
        outside = {each.partition(".")[0] for each in imports()[name] - MODULES.keys()} - LOADERS
        assert outside <= HARMLESS, f"{name} imports {sorted(outside - HARMLESS)}"
    assert "epaxos.messages" in reached


def test_the_top_of_the_package_stays_small() -> None:
    assert len(list(ROOT.glob("*.py"))) <= TOP_MAX


@pytest.mark.parametrize("path", SHARED, ids=lambda path: str(path.relative_to(ROOT)))
def test_a_shared_module_names_no_protocol(path: Path) -> None:
    lines = path.read_text(encoding="utf-8").splitlines()
    assert [line for line in lines if NAMED.search(line)] == []


def test_no_module_branches_on_the_name_of_a_protocol() -> None:
    lines = ((name, line) for name, path in MODULES.items() for line in path.read_text(encoding="utf-8").splitlines())
    assert [(name, line) for name, line in lines if BRANCH.search(line)] == []


def test_only_its_own_folder_and_the_tools_import_a_protocol() -> None:
    for folder in (f"epaxos.protocols.{name}." for name in PROTOCOLS):
        users = [name for name, found in imports().items() if any(each.startswith(folder) for each in found)]
        assert [name for name in users if not name.startswith((folder, "epaxos.testing.", "epaxos.bench."))] == []


def test_only_the_front_ends_and_the_tools_import_the_redis_store() -> None:
    users = {name for name, found in imports().items() if any(each.startswith("epaxos.kv.") for each in found)}
    assert {name.split(".")[1] for name in users - {"epaxos._ext.resp"}} <= {"kv", "cli", "client", "testing", "bench"}


def test_the_included_machines_do_not_import_one_another() -> None:
    machines = {"kv", "objects", "sqlite"}
    assert [each for each in machines if _parts_imported("epaxos", each) & machines] == []


def test_no_other_folder_imports_the_command_line() -> None:
    users = {name for name, found in imports().items() if any(f"{each}.".startswith("epaxos.cli.") for each in found)}
    assert {name.split(".")[1] for name in users} == {"cli", "__main__"}


def _docstring(path: Path) -> str:
    return ast.get_docstring(ast.parse(path.read_bytes())) or ""


def test_every_package_says_what_it_holds() -> None:
    assert [name for name, path in MODULES.items() if path.name == "__init__.py" and not _docstring(path)] == []


def test_the_map_of_epaxos_names_all_its_files() -> None:
    folder = ROOT / "protocols" / "epaxos"
    named = set(re.findall(r"`(\w+)/?`", _docstring(folder / "__init__.py")))
    assert named == {path.stem for path in folder.glob("[a-z]*")}


def test_bench_and_topology_are_imported_only_through_the_package() -> None:
    """Under its top-level name each module would load a second time, with classes of its own."""
    assert {each.partition(".")[0] for found in imports().values() for each in found}.isdisjoint({"bench", "topology"})


def test_no_folder_has_too_many_modules() -> None:
    sizes = Counter(path.parent for path in MODULES.values() if path.name != "__init__.py")
    assert {folder: size for folder, size in sizes.items() if size > FOLDER_MAX} == {}


def test_the_tests_would_notice() -> None:
    assert imported("def f():\n    from epaxos import ids\n    import trio.socket") == {"epaxos.ids", "trio.socket"}
    assert {"epaxos.bench.harness.cluster", "epaxos.topology.bounds"} <= MODULES.keys()
    for line in ('c.protocol == "x"', 'p in ("raft", "x")', '"epaxos" != p', 'p.startswith("raft")', 'case "raft":'):
        assert BRANCH.search(line), line
    assert NAMED.search('build("raft", config)') and NAMED.search("from epaxos._ext.scc import GraphExecutor")


def test_no_folder_of_integration_tests_grows_too_large(repository: Path) -> None:
    sizes = Counter(path.parent.name for path in (repository / "tests" / "integration").rglob("*.py"))
    assert {name: size for name, size in sizes.items() if size > TESTS_MAX} == {}


def _is_packed(node: ast.AST) -> bool:
    """True for an assignment such as `a, b = x, y`, unless it is a swap."""
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=targets), *_], value=ast.Tuple(elts=values)):
            return set(map(ast.unparse, targets)) != set(map(ast.unparse, values))
    return False


def test_packed_assignments_in_the_core_do_not_become_more() -> None:
    paths = [*ROOT.glob("node/*.py"), *(path for room in PLAIN_ROOMS for path in (ROOT / room).rglob("*.py"))]
    trees = {path.relative_to(ROOT): ast.parse(path.read_text(encoding="utf-8")) for path in paths}
    packed = [f"{path}:{node.lineno}" for path, tree in trees.items() for node in ast.walk(tree) if _is_packed(node)]
    assert len(packed) <= PACKED_MAX, "give each unrelated value its own statement"
