"""Names that a package finds on first use."""

import importlib
import pkgutil

import pytest


@pytest.mark.parametrize("name", ["epaxos", "epaxos.cli", "epaxos.engine", "epaxos.testing"])
def test_no_module_has_the_name_of_something_that_its_package_finds_on_first_use(name: str) -> None:
    """Importing a module `cli/run.py` would put it in the place of the function `cli.run`."""
    package = importlib.import_module(name)
    assert not {each.name for each in pkgutil.iter_modules(package.__path__)} & set(package.__all__)
