"""A snapshot keeps the `model_fields_set` of models with extra fields, or with spaces in their names."""

import pydantic

import epaxos
from epaxos.objects.machine import ObjectMachine

Row = pydantic.create_model("Row", **dict.fromkeys(["First Name", "Name", "Price (net)"], (str, "")))


class Event(pydantic.BaseModel, extra="allow"):
    cause: object = None


class App(epaxos.Replicated):
    def __init__(self):
        self.models = []

    @epaxos.writes
    def add(self, model):
        self.models.append(model)


def check_restart(*models):
    before, after = ObjectMachine(App), ObjectMachine(App)
    before.stored.is_legacy, before.state.models = False, list(models)
    after.load(before.save())
    assert [(each, each.model_fields_set) for each in after.state.models] == [(x, x.model_fields_set) for x in models]
    assert after.save().digest() == before.save().digest()


def test_field_with_a_space_stays_set():
    check_restart(Row(), Row(Name="a"), Row(**{"First Name": ""}), Row(**dict.fromkeys(Row.model_fields, "b")))


def test_extra_fields_may_be_changed_in_any_way():
    assigned, deleted = Event(), Event(gone=1, kept=2)
    updated = Event(cause=[deleted, assigned, deleted])
    assigned.note = 1
    del deleted.gone
    updated.model_extra.update(more=Event(inner=1))
    check_restart(updated, assigned, deleted, Event.model_construct(raw=1), Event(plain=1))
