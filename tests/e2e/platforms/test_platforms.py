"""Other systems and processors, as far as this machine can play them. `.ci/install windows` and `arm64` fetch them."""

import itertools
import json
import os
import shutil
import subprocess
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis

import epaxos
from epaxos.bench.harness.ports import free_ports
from epaxos.cli import config_new
from tests.conftest import WITHIN_S
from tests.support.compiled import SOURCES

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
TOOLS = ROOT / ".venv" / "tools"
WINDOWS, ARM64 = TOOLS / "conda" / "win-64", TOOLS / "conda" / "linux-aarch64"
LAPTOP = ("-m", "pytest", "-q", "--noconftest", "-p", "no:cacheprovider", str(HERE / "laptop.py"))


def run(*words, folder=ROOT, **variables):
    """Wine needs pipes as its standard streams."""
    env = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"} | variables
    done = subprocess.run(
        words, cwd=folder, env=env, input="", capture_output=True, errors="replace", timeout=3 * WITHIN_S
    )
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr[-5_000:]
    return done.stdout


def write_config(folder, *names):
    first = free_ports(2 * len(names))[0]
    text = config_new.text(names, cluster="shop", peers=first, clients=first + len(names))
    (folder / "cluster.toml").write_text(text)
    return folder / "cluster.toml"


def start(stack, folder, *words, **variables):
    process = stack.enter_context(subprocess.Popen(words, cwd=folder, env=os.environ | variables))
    stack.callback(process.kill)


@pytest.mark.parametrize("tests", ["not slow", pytest.param("slow", marks=pytest.mark.platforms)])
def test_an_imitation_of_macos(tests):
    run(sys.executable, *LAPTOP, "-m", tests, PYTHONPATH=f"{HERE / 'like_macos'}:{ROOT}")


@pytest.fixture(scope="module")
def windows(tmp_path_factory):
    """Runs Python for Windows, with the package as pip installs it from a checkout in which Git has made no links."""
    if not (shutil.which("wine") and (WINDOWS / "wheels").is_dir()):
        pytest.skip("`.ci/install windows` has not run")
    folder = tmp_path_factory.mktemp("windows")
    for name in ("epaxos", "bench", "topology", "ext"):
        shutil.copytree(ROOT / name, folder / "checkout" / name, ignore=links_and_binaries)
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, folder / "checkout")
    run(sys.executable, "-m", "pip", "install", "--no-deps", "--target", "site", "./checkout", folder=folder)
    # Wine 8 lacks the one function of this library that cbor2 needs.
    (folder / "stub.def").write_text(
        "LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n"
    )
    run("ld", "-m", "i386pep", "--shared", "-e", "0", "stub.def", "-o", WINDOWS / "bcryptprimitives.dll", folder=folder)
    variables = {"WINEPREFIX": str(TOOLS / "wine"), "WINEDEBUG": "-all", "WINEDLLOVERRIDES": "mscoree,mshtml="}
    variables["PYTHONPATH"] = ";".join(f"Z:{each}" for each in (HERE / "in_wine", folder / "site", WINDOWS / "wheels"))
    variables["PYTHONDONTWRITEBYTECODE"] = ""
    yield lambda *words, at=folder: run("wine", WINDOWS / "python.exe", *words, folder=at, **variables)
    subprocess.run(["wineserver", "--kill"], env=os.environ | variables, check=False)  # only that of this prefix


def links_and_binaries(folder, names):
    return [name for name in names if Path(folder, name).is_symlink() or name.endswith((".so", "__pycache__"))]


@pytest.mark.platforms
def test_windows_under_wine(windows):
    assert " passed" in windows(*LAPTOP, "-o", "pythonpath=")


@pytest.mark.platforms
def test_a_client_under_wine_uses_a_replica_on_linux(windows, tmp_path):
    config = write_config(tmp_path, "CA")
    with ExitStack() as stack:
        start(stack, tmp_path, sys.executable, "-m", "epaxos", "replica", "CA", "--data", "CA")
        assert "CA" in windows("-m", "epaxos", "status", "--wait", "300", at=tmp_path)
        program = "import epaxos, sys\nwith epaxos.SyncClient('cluster.toml') as kv: kv.set('from', sys.platform)"
        windows("-c", program, at=tmp_path)
        with epaxos.SyncClient(config) as store:
            assert store.get("from") == b"win32"


def compiled_for_arm64(folder):
    """Return a folder with the package, and its extensions for ARM64."""
    shutil.copytree(ROOT / "epaxos", folder / "epaxos", ignore=shutil.ignore_patterns("*.so", "__pycache__"))
    (include,) = (ARM64 / "include").glob("python3.*")

    def build(source):
        name, c = source.stem, folder / f"{source.stem}.c"
        module = f"epaxos._ext.{name}"
        run(sys.executable, "-m", "cython", "-3", "-Iext", "-I.", "--module-name", module, source, "-o", c)
        flags = ("-shared", "-fPIC", "-O0", "-fwrapv", "-DNDEBUG", "-Iext", f"-I{include}")
        run("aarch64-linux-gnu-gcc", *flags, c, "-o", folder / "epaxos" / "_ext" / f"{name}.so")

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        list(pool.map(build, SOURCES))
    run(sys.executable, "-m", "compileall", "-q", folder)  # qemu would take a minute for that
    return folder


@pytest.mark.platforms
def test_a_replica_on_arm64_agrees_with_two_on_x86_at_a_checkpoint(tmp_path):
    qemu = TOOLS / "usr" / "bin" / "qemu-aarch64-static"
    if not (qemu.exists() and (ARM64 / "wheels").is_dir() and sysconfig.get_platform() == "linux-x86_64"):
        pytest.skip("`.ci/install arm64` has not run on x86-64")
    python = (qemu, "-L", "/usr/aarch64-linux-gnu", ARM64 / "bin" / "python3")
    path = f"{compiled_for_arm64(tmp_path / 'site')}:{ARM64 / 'wheels'}"
    variables = {"PYTHONPATH": path, "PYTHONDONTWRITEBYTECODE": ""}
    assert run(*python, "-m", "epaxos", "--version", folder=tmp_path, **variables).endswith(", compiled\n")
    config = write_config(tmp_path, "CA", "VA", "IR")
    often = ("--set", f"limits.checkpoint_bytes={1 << 18}")
    with ExitStack() as stack:
        for name in ("CA", "VA"):
            start(stack, tmp_path, sys.executable, "-m", "epaxos", "replica", name, "--data", name, *often)
        start(stack, tmp_path, *python, "-m", "epaxos", "replica", "IR", "--data", "IR", *often, **variables)
        status = (sys.executable, "-m", "epaxos", "status", "--json", "--wait", "300")
        run(*status, folder=tmp_path)
        sites = [stack.enter_context(redis.Redis(*each.client)) for each in epaxos.Config.load(config).replicas]
        for number in itertools.count():
            write_each_type(sites[number % 3], number)
            if number % 30 == 29:
                found = [each["checkpoints"] for each in json.loads(run(*status, folder=tmp_path))]
                assert [each["differs_from"] + each["not_compared_with"] for each in found] == [[]] * 3
                if min(each["kept_everywhere"] for each in found) >= 2:
                    break
        assert len({tuple(each.zrange("sorted", 0, -1, withscores=True)) for each in sites}) == 1


def write_each_type(site, number):
    """The bytes above 127 matter: `char` has no sign on ARM64."""
    value = bytes(range(256)) * 20 + b"%d" % number
    site.set(value[200:210] + b"%d" % number, value, ex=3600)
    site.incrbyfloat("float", number / 7)
    site.hset("hash", value[-200:], number)
    site.rpush("list", value)
    site.sadd("set", value[-50:])
    site.zincrby("sorted", -number / 3, value[120 + number % 16 :][:9])
    site.setbit("bits", 31 * number, 1)
    site.xadd("stream", {"n": number})
