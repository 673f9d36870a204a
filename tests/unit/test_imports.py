"""Import paths that a released version documents keep working, wherever the module has gone."""

from __future__ import annotations

import importlib
import pkgutil

import pytest

from epaxos.imports import MOVED


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_both_paths_give_the_same_module(old: str, new: str) -> None:
    module = importlib.import_module(old)
    assert module is importlib.import_module(new)
    assert module.__name__ == new
    assert module.__spec__ is not None and module.__spec__.name == new


def test_a_path_that_never_was_is_not_found() -> None:
    with pytest.raises(ModuleNotFoundError, match=r"epaxos\.testing\.nothing"):
        importlib.import_module("epaxos.testing.nothing")


@pytest.mark.parametrize("name", ["epaxos", "epaxos.cli", "epaxos.engine", "epaxos.testing"])
def test_no_module_has_the_name_of_something_that_its_package_finds_on_first_use(name: str) -> None:
    """Importing a module `cli/run.py` would put it in the place of the function `cli.run`."""
    package = importlib.import_module(name)
    assert not {each.name for each in pkgutil.iter_modules(package.__path__)} & set(package.__all__)
