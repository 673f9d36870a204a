"""Every type that a release defines can be passed, returned and stored, however the program spells or imports it."""

import compileall
import importlib
import sys

import cbor2
import pytest

import epaxos
from epaxos.machines.spool import Spool
from epaxos.objects.encoding.hint_checks import dropped_field, readable, unreadable, unsaveable
from epaxos.objects.outcomes import error_of, raised
from epaxos.objects.schema import schema_of
from epaxos.objects.state import ObjectState
from tests.support.pythons import needs_3_15

pytestmark = pytest.mark.quick

MODELS = """
import collections, enum, ipaddress
from dataclasses import dataclass

Point = collections.namedtuple("Point", "x y")

@dataclass
class Job:
    class State(enum.Enum):
        NEW = 1
    name: str
    state: State = State.NEW
    place: object = Point(1, 2)
    host: object = ipaddress.IPv4Address("127.0.0.1")
"""
APP = """
import epaxos, typing
{head}

class App(epaxos.Replicated):
    def __init__(self):
        self.jobs{annotation} = []

    @epaxos.writes
    def add(self, job=None):
        {body}
        self.jobs.append(job or {job}("a"))
        return self.jobs[-1]
"""


def app(head="import shop_models", annotation="", job="shop_models.Job", body="pass"):
    return APP.format(head=head, annotation=annotation and f": {annotation}", job=job, body=body)


def forget():
    for name in [name for name in sys.modules if name.startswith("shop_")]:
        del sys.modules[name]


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that writes modules, and imports the class as a new process would."""

    def start(**modules):
        for name, text in modules.items():
            (tmp_path / f"shop_{name}.py").write_text(text)
        forget()
        importlib.invalidate_caches()
        return importlib.import_module("shop_app").App

    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield start
    forget()


def saved(cls, spool=None):
    """Return the chunks of a snapshot after one call, and the text of that state."""
    state = ObjectState(cls)
    state.is_legacy = False
    state.object.add()
    return list(state.freeze(spool=spool)), repr(state.object.jobs)


PROGRAMS = {
    "attribute of a module": app(),
    "type statement": app("import shop_models\ntype Jobs = list[shop_models.Job]", "Jobs"),
    "recursive alias": app("import shop_models\ntype Tree[T] = T | list[Tree[list[T]]]", "Tree[shop_models.Job]"),
    "NewType": app("import shop_models\nNew = typing.NewType('New', shop_models.Job)", "list[New]"),
    "import in the method": app("", body="import shop_models"),
    "TYPE_CHECKING": app(
        "if typing.TYPE_CHECKING:\n    from shop_models import Job", "list[Job]", "Job", "from shop_models import Job"
    ),
    "__lazy_modules__": app("__lazy_modules__ = ['shop_models']\nfrom shop_models import Job", job="Job"),
}
LAZY = {
    "lazy module": app("lazy import shop_models"),
    "lazy class": app("lazy from shop_models import Job as Task\nlazy from no_such_library import Plot", job="Task"),
}


@pytest.mark.parametrize("case", [*PROGRAMS, *(pytest.param(each, marks=needs_3_15) for each in LAZY)])
def test_record_of_the_release_comes_back_in_a_process_that_has_not_used_it(start, case):
    cls = start(app=(PROGRAMS | LAZY)[case], models=MODELS)
    assert not unsaveable(schema_of(cls))
    chunks, text = saved(cls)
    assert repr(epaxos.state_of(start(), chunks).jobs) == text

    cls = start()
    job = cls().add()
    call = schema_of(cls).methods["add"].encode((job,), {})[0]
    assert repr(schema_of(start()).decode(cbor2.loads(call))[1]) == repr([job])

    cls = start()
    result = schema_of(cls).codec.dumps_result(cls().add())
    assert repr(schema_of(start()).codec.loads(result)) == repr(job)


@pytest.mark.parametrize(("module", "name"), [("shop_errors", "SoldOut"), ("tabnanny", "NannyNag"), ("csv", "Error")])
def test_exception_has_its_class_in_a_process_that_has_not_imported_its_module(start, monkeypatch, module, name):
    """After `lazy import`, an `except` loads the module only once the exception has been made."""
    errors = "class SoldOut(Exception): pass"
    cls = start(app=app("", body=f"import {module}; raise {module}.{name}(1, 2, 3)"), errors=errors)
    with pytest.raises(Exception, match="1, 2, 3") as caught:
        cls().add()
    outcome = cbor2.loads(raised(caught.value, schema_of(cls).codec, is_legacy=False))
    for each in {module, type(caught.value).__module__}:
        monkeypatch.delitem(sys.modules, each)
    assert type(error_of(schema_of(start()).codec, outcome)) is getattr(importlib.import_module(module), name)


@pytest.mark.parametrize("module", ["shop_script", "shop_app"])
def test_exception_imports_neither_a_module_outside_of_the_release_nor_that_of_the_class(start, module):
    """A worker may run the module of the class as a script, so that it is not loaded under its name."""
    models = MODELS + "def home():\n    import shop_app"
    codec = schema_of(start(app=app(), models=models, script="class SoldOut(Exception): pass")).codec
    outcome = raised(type("SoldOut", (KeyError,), {"__module__": module})(), codec, is_legacy=False)
    del sys.modules["shop_app"]
    assert type(error_of(codec, cbor2.loads(outcome))) is KeyError and module not in sys.modules


def test_same_code_as_bytecode_loads_the_snapshot_of_its_source(start, tmp_path):
    chunks, text = saved(start(app=app(annotation="list[shop_models.Job]"), models=MODELS))
    assert compileall.compile_dir(tmp_path, legacy=True, quiet=1)
    for path in tmp_path.glob("*.py"):
        path.unlink()
    assert repr(epaxos.state_of(start(), chunks).jobs) == text


def test_neither_a_start_nor_a_lookup_imports_a_module_that_only_uses_the_type(start):
    script = "from shop_models import Job\nclass Report: pass\nraise SystemExit('the script has run')"
    cls = start(
        app=app("def report():\n    import shop_script", body="import shop_models"), models=MODELS, script=script
    )
    ObjectState(cls)
    assert "shop_models" not in sys.modules
    saved(cls)


def test_name_that_two_modules_define_is_refused_until_the_module_of_the_class_imports_one(start):
    with pytest.raises(TypeError, match=r"Job cannot be replicated: .* a name of its own"):
        saved(start(app=app("import shop_other, shop_models"), models=MODELS, other=MODELS))
    other = "import dataclasses\n@dataclasses.dataclass\nclass Job:\n    name: str"
    chunks, text = saved(start(app=app("import shop_other, shop_models\nfrom shop_models import Job"), other=other))
    assert repr(epaxos.state_of(start(), chunks).jobs) == text


def test_record_behind_an_alias_takes_no_name_from_one_that_may_be_stored(start):
    head = "import shop_other\nfrom shop_models import Job\ntype Other = shop_other.Job"
    cls = start(app=app(head, job="Job").replace("job=None", "job: Other = None"), models=MODELS, other=MODELS)
    assert sys.modules["shop_models"].Job in schema_of(cls).codec.forms


def test_record_of_another_module_can_be_renamed(start):
    chunks, text = saved(start(app=app(), models=MODELS.replace("State.NEW", "None")))
    renamed = app(job="shop_models.Task").replace("Replicated)", "Replicated, stored_as={'Task': 'Job'})")
    cls = start(app=renamed, models=MODELS.replace("Job", "Task"))
    assert repr(epaxos.state_of(cls, chunks).jobs) == text.replace("Job", "Task")


def test_layout_and_workers_do_not_depend_on_the_types_that_a_process_has_met(start):
    models = f"{MODELS}\n@dataclass\nclass Urgent(Job):\n    pass"
    source = app().replace("job=None):", "job=None) -> shop_models.Job:")
    worker, state = schema_of(start(app=source, models=models)), ObjectState(cls := start())
    state.is_legacy = False
    layout, replica = state.freeze().layout, schema_of(cls)
    replica.codec.dumps(sys.modules["shop_models"].Urgent("a"))
    assert state.freeze().layout == layout
    assert not unreadable(replica, replica.methods["add"], readable(worker, worker.methods["add"]))


def test_spooled_snapshot_has_no_piece_of_the_attempt_that_met_a_new_type(start, tmp_path):
    source = app().replace("self.jobs = []", "self.first = 1\n        self.jobs = []")
    chunks, text = saved(start(app=source, models=MODELS), Spool(tmp_path))
    assert repr(epaxos.state_of(start(), chunks).jobs) == text


@pytest.mark.parametrize("alias", ["type Files = list[Path]", "Files = typing.NewType('Files', Path)"])
def test_start_refuses_a_class_without_a_form_behind_an_alias(start, alias):
    assert "may hold a Path" in unsaveable(schema_of(start(app=app(f"from pathlib import Path\n{alias}", "Files"))))


CHECKED = """
import dataclasses, http, typing, epaxos
if typing.TYPE_CHECKING:
    from collections.abc import Sequence

@dataclasses.dataclass
class Order:
    items: Sequence[str]
    method: http.HTTPMethod

class Summary(typing.TypedDict):
    items: Sequence[str]

class App(epaxos.Replicated):
    @epaxos.reads
    def summary(self) -> Summary: ...

    @epaxos.writes
    def add(self, items: Sequence[str], count: int) -> None: ...
"""


def test_name_for_type_checkers_hides_no_other_annotation_and_changes_no_stored_signature(start):
    schema = schema_of(start(app=CHECKED))
    assert "HTTPMethod" in schema.codec.names()
    assert dropped_field(schema, []) == ""
    assert [row[3] for row in cbor2.loads(schema.methods["add"].encoded_signature)] == [[], []]


@pytest.mark.parametrize(
    ("parameter", "stored"),
    [
        ("job=shop_models.Job.State.NEW", "State"),
        ("job: State = shop_models.Job.State.NEW", "State"),
        ("job=(shop_models.Point(1, 2),)", "tuple"),
        ("job=ipaddress.IPv4Address(1)", "IPv4Address"),
        pytest.param("job: frozendict = frozendict()", "frozendict", marks=needs_3_15),
        pytest.param("job=sentinel_of_app", "sentinel", marks=needs_3_15),
    ],
)
def test_default_of_a_type_that_0_13_0_lacks_has_its_stored_signature(start, parameter, stored):
    """With another text, an unedited class could not run the logged calls that leave the argument out."""
    head = "import ipaddress, shop_models\ntype State = shop_models.Job.State"
    head += "\nsentinel_of_app = sentinel('sentinel_of_app')" * (stored == "sentinel")
    method = schema_of(start(app=app(head).replace("job=None", parameter), models=MODELS)).methods["add"]
    assert cbor2.loads(method.encoded_signature) == [["job", 1, stored, []]]


NEW_DEFAULTS = """
import dataclasses, pydantic_core
UNSET = sentinel("UNSET")

@dataclasses.dataclass(frozen=True)
class Job:
    name: str
    labels: object = frozendict(b=(1,), a=frozendict({(1, 2): 3}))
    due: object = UNSET
    owner: object = pydantic_core.MISSING
"""


@needs_3_15
def test_frozendicts_and_sentinels_come_back(start):
    chunks, text = saved(start(app=app(), models=NEW_DEFAULTS))
    (job,) = epaxos.state_of(cls := start(), chunks).jobs
    assert repr([job]) == text
    assert job == sys.modules["shop_models"].Job("a")
    codec = schema_of(cls).codec
    assert codec.loads(codec.dumps_legacy(job.labels)) == job.labels
    assert codec.digest(job.labels) == codec.digest(type(job.labels)(reversed([*job.labels.items()])))
    with pytest.raises(TypeError, match="the sentinel UNSET cannot be replicated"):
        codec.dumps(type(job.due)("UNSET"))


def test_generic_part_is_saved():
    class Part[T](epaxos.Replicated):
        def __init__(self):
            self.items = []

    class App(epaxos.Replicated):
        def __init__(self):
            self.part = Part[int]()

        @epaxos.writes
        def add(self):
            self.part.items.append(1)

    state = ObjectState(App)
    state.object.add()
    assert epaxos.state_of(App, state.freeze()).part.items == [1]
