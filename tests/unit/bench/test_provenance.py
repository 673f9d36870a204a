"""Which commit figures are said to belong to."""

import platform
import shutil
import subprocess
from importlib import util
from pathlib import Path

import pytest

import epaxos.bench.harness.provenance
from epaxos import VERSION
from tests.conftest import WITHIN_S


def git(folder: Path, *words: str) -> str:
    who = ["-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgsign=false"]
    return subprocess.run(
        ["git", "-C", str(folder), *who, *words], capture_output=True, text=True, check=True, timeout=WITHIN_S
    ).stdout.strip()


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    git(tmp_path, "init", "--quiet")
    (tmp_path / "file").write_text("one")
    git(tmp_path, "add", "file")
    git(tmp_path, "commit", "--quiet", "--message=one")
    return tmp_path


def provenance_in(root: Path) -> dict[str, object]:
    """What the package says of itself when it lies in `root`."""
    copied = root / "bench" / "harness" / "provenance.py"
    copied.parent.mkdir(parents=True)
    shutil.copy(epaxos.bench.harness.provenance.__file__, copied)
    spec = util.spec_from_file_location("provenance_elsewhere", copied)
    assert spec is not None and spec.loader is not None
    module = util.module_from_spec(spec)
    spec.loader.exec_module(module)
    said = module.provenance()
    return said | {"words": module.source_words(said)}


def test_an_installed_package_names_its_version_and_not_the_repository_around_it(repository: Path) -> None:
    said = provenance_in(repository / ".venv" / "lib" / "site-packages")
    assert (said["commit"], said["words"]) == (None, f"version {VERSION}")


def test_a_checkout_names_its_commit_and_whether_a_file_was_changed(
    repository: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GIT_DIR", "/nonexistent")  # as in a hook of another repository
    commit = git(repository, f"--git-dir={repository}/.git", "rev-parse", "--short=12", "HEAD")
    assert provenance_in(repository)["words"] == f"commit {commit}"
    (repository / "file").write_text("two")
    shutil.rmtree(repository / "bench")
    assert provenance_in(repository)["commit"] == f"{commit}+"


def test_a_result_names_the_build_of_its_interpreter_and_has_a_calibration() -> None:
    said = epaxos.bench.harness.provenance.provenance()
    assert platform.python_version() in said["interpreter"] and platform.python_build()[1] in said["interpreter"]
    assert said["calibration"].keys() == {"loop_us", "calls_us", "sync_us"} and said["calibration"]["loop_us"] > 0
