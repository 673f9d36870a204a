"""What counts as a release. Each program runs in a process of its own, as at a site."""

import compileall
import subprocess
import sys
import zipapp

import pytest

from epaxos.machines import release
from epaxos.machines.release import Release, modules_of, release_of

BANK = '''
"""A bank."""
import json
from shop import rules

class Bank:
    def pay(self, amount):
        """Take the fee."""
        from .later import late
        return amount - rules.FEE - late.extra()

class NewBank(Bank):
    pass
'''
FILES = {
    "shop/__init__.py": "",
    "shop/bank.py": BANK,
    "shop/rules.py": "import rates\nFEE = 2",
    "shop/later/late.py": "print('imported')\ndef extra(): return 0",  # in a package without `__init__.py`
    "shop/web.py": "import shop.bank",
    "rates.py": "RATE = 1",
    "__main__.py": """
import sys
from epaxos.machines.release import release_of
from shop import bank
found = release_of([getattr(bank, sys.argv[1])])
exec(sys.argv[2])
print(found.pack().hex())
""",
}


def written(folder, edits=()):
    for name, text in (FILES | dict(edits)).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


def run(program, *, cls="Bank", then="", options=()):
    """Return the release of a program, and the other lines that it has printed."""
    command = [sys.executable, *options, program, cls, then]
    *lines, packed = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    return Release.unpack(bytes.fromhex(packed)), lines


def as_archive(folder):
    zipapp.create_archive(folder, archive := folder.with_suffix(".pyz"))
    return archive


def as_bytecode(folder):
    compileall.compile_dir(folder, legacy=True, quiet=1)
    for path in list(folder.rglob("*.py")):
        path.unlink()
    return folder


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    found, lines = run(written(tmp_path_factory.mktemp("first")))
    assert not lines, "a module was imported for its hash"
    return found


@pytest.mark.parametrize(
    ("name", "text", "differs"),
    [
        ("shop/bank.py", BANK.replace("amount - rules", "amount + rules"), "the module shop.bank"),
        ("shop/bank.py", BANK + "print('a typo')", "the module shop.bank"),
        ("shop/__init__.py", "X = 1", "the module shop"),
        ("shop/later/late.py", "def extra(): return 1", "the module shop.later.late"),
        ("rates.py", "RATE = True", "the module rates"),
        ("rates.py", "RATE = " + "+".join(["1"] * 600), "the module rates"),
        ("shop/bank.py", BANK.replace("Take the fee.", "Charge.").replace("amount -", "(amount)  -") + "# end", ""),
        ("shop/web.py", "import shop.bank\nPORT = 80", ""),
    ],
    ids=range(8),
)
def test_release_has_whole_imported_modules_without_their_layout(tmp_path, first, name, text, differs):
    found, _ = run(written(tmp_path, {name: text}))
    assert found.differences(first) == differs
    assert (found.hash != first.hash) == bool(differs)


def test_release_differs_for_another_class_of_the_module_and_without_assertions(tmp_path, first):
    other, optimized = run(written(tmp_path), cls="NewBank")[0], run(tmp_path, options=["-O"])[0]
    assert (other.differences(first), optimized.differences(first)) == ("the name of the class", "`python -O`")
    assert len({first.hash, other.hash, optimized.hash}) == 3


def test_differences_name_no_module_beside_another_python(first):
    other = Release("other", dict.fromkeys(first.digests, "3.99"))
    assert first.differences(other) == "the version of Python"


@pytest.mark.parametrize("form", [as_archive, as_bytecode])
def test_release_sees_an_edit_without_plain_files(tmp_path, form):
    one, same = (run(form(written(tmp_path / name)))[0] for name in ("one", "same"))
    other, _ = run(form(written(tmp_path / "other", {"shop/later/late.py": "def extra(): return 1"})))
    assert one == same
    assert other.differences(one) == "the module shop.later.late"


def test_late_import_runs_the_hashed_text_after_a_deploy_has_replaced_its_file(tmp_path):
    deploy = f"open({str(tmp_path / 'shop/later/late.py')!r}, 'w').write('def extra(): return 7')"
    _, lines = run(written(tmp_path), then=f"{deploy}; print(bank.Bank().pay(100))")
    assert lines == ["imported", "98"]


def test_release_of_a_class_without_a_file_has_its_bytecode():
    def typed_in(fee):
        names = {"__name__": "typed_in"}
        exec(f"class Bank:\n    def pay(self, amount): return amount - {fee}", names)
        return release_of([names["Bank"]]).hash

    assert typed_in(2) == typed_in(2) != typed_in(9)


def test_release_leaves_out_libraries_and_bounds_the_modules_that_it_names(monkeypatch):
    class Local(dict):
        pass

    assert not {"pytest", "subprocess", "epaxos.machines.release"} & modules_of([Local]).keys()
    whole = release_of([Local])
    monkeypatch.setattr(release, "NAMED_MAX", 0)
    short = release_of([Local])
    assert short.hash == whole.hash
    assert [name for name in short.digests if "module" in name] == ["further modules"]


@pytest.mark.parametrize("packed", [b"", b"x", Release("a", {"b": 1}).pack()])
def test_unpack_gives_none_for_other_bytes(packed):
    assert Release.unpack(packed) is None


def installed(folder, wheels, edits=()):
    """Lay the program out as pip does. `wheels` has the first letters of the files of each."""
    written(packages := folder / "site-packages", edits)
    for wheel, beginnings in wheels.items():
        (record := packages / f"{wheel}-1.0.dist-info" / "RECORD").parent.mkdir()
        record.write_text("".join(f"{name},,\n" for name in FILES if name.startswith(beginnings)))
    return packages


def test_release_has_the_whole_wheel_of_its_class_and_no_other(tmp_path, first):
    edit = {"rates.py": "RATE = 2"}
    whole, apart = {"shop": ("shop/", "rates")}, {"shop": ("shop/",), "rates": ("rates",)}
    one, (older_hash,) = run(installed(tmp_path / "one", whole), then="print(found.older_hash)")
    assert one == first, "a folder has the same release"
    assert run(installed(tmp_path / "edited", whole, edit))[0].differences(one) == "the module rates"
    library, _ = run(installed(tmp_path / "library", apart))
    assert run(installed(tmp_path / "upgraded", apart, edit))[0] == library != one
    assert older_hash == library.hash == run(installed(tmp_path / "without a record", {}))[0].hash
