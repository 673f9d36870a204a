"""Print requirements of `pyproject.toml`, as pip takes them.

    python -P tests/support/requirements.py EXTRA     # those of an extra, which pip would compile the product for
    python -P tests/support/requirements.py tests     # each package that the tests import
    python -P tests/support/requirements.py lowest    # the lowest allowed version of each of those

`.ci/install lowest` installs the latter: a lower bound that no test ever runs with is a guess.
"""

import sys
import tomllib
from pathlib import Path

PROJECT = tomllib.loads(Path(__file__).parents[2].joinpath("pyproject.toml").read_text(encoding="utf-8"))["project"]


def of_extra(name: str) -> list[str]:
    """The requirements of an extra, with those of the extras that it names."""
    found = []
    for requirement in PROJECT["optional-dependencies"][name]:
        package, _, extras = requirement.removesuffix("]").partition("[")
        is_own = package == PROJECT["name"]
        found += [each for extra in extras.split(",") for each in of_extra(extra)] if is_own else [requirement]
    return found


def of_tests() -> list[str]:
    """The requirements of the product and of its tests."""
    return [*PROJECT["dependencies"], *of_extra("test")]


def lowest() -> list[str]:
    """`name==version` for each requirement. Raises ValueError for one that is not `name>=version`."""
    bounds = (requirement.split(">=") for requirement in of_tests())
    return [f"{name}=={version}" for name, version in bounds]


if __name__ == "__main__":
    named = {"lowest": lowest, "tests": of_tests}.get(sys.argv[1])
    print(*(named() if named else of_extra(sys.argv[1])), sep="\n")
