"""A package offers a protocol: what is refused, and how the simulator names each broken duty."""

import re

import pytest

from epaxos.errors import ConfigError
from epaxos.messages import TABLE
from epaxos.node.config import Config
from epaxos.protocols import interface, kit
from epaxos.protocols.interface import Duty
from epaxos.protocols.registry import PROTOCOLS, chosen, drawn, installed, spec_of
from epaxos.testing.byhand import ByHand, set_
from epaxos.testing.sim.fault_groups import kinds_of
from epaxos.testing.sim.seeds import run_seed, run_seeds
from epaxos.topology import Matrix, bounds
from epaxos.topology.planner import plan
from tests.support.packages import PAGE, block, edited, mencius, offering

pytestmark = pytest.mark.thorough

RELAY = block("python")
MATRIX = Matrix(name="mine", sites=("A", "B", "C"), rtt_us=((0, 60, 80), (60, 0, 100), (80, 100, 0)))
STATUS = '{"known": self.known, "executed": self.executed}'
DECIDE = "kit.Decide(id=kit.index_id(index), payload=batch, order=index)"
PROPOSE = "            case kit.Propose():"
STALE_READ = "            case kit.Read():\n                return [kit.Serve(name=event.batch.name, order=0)]\n"
SETTLED = (
    "return self.take(Entry(index=0, payload=event.batch))"
    ' + [kit.Settle(name=event.batch.name, outcome=kit.Rejected("deadline", ""))]'
)


def relay(tmp_path, *edits):
    return offering(tmp_path, {"relay.py": edited(RELAY, *edits)}, relay="relay:SPEC")


def first_violation(protocol, seeds, without=("all",), load="keys"):
    results = run_seeds(seeds, protocol=protocol, n=3, load=load, without=kinds_of(without))
    return next((result.violations[0] for result in results if result.violations), "")


def test_the_protocol_of_the_page_passes_its_first_stage_and_not_its_second(tmp_path):
    with relay(tmp_path):
        results = run_seeds(range(1, 9), protocol="relay", without=kinds_of(["all"]))
        assert [result.violations for result in results] == [()] * 8
        assert str(Duty.PROGRESS) in first_violation("relay", range(1, 20), ("restarts", "failover"))


WRAPPER = """
class Wrapper:
    def __init__(self, config, rng, log):
        inner = Relay(config, rng, log)
        for name in "reads_apart one_key_reads_since hears step recall memory status why_not_ready digest".split():
            setattr(self, name, getattr(inner, name))
"""


def test_a_class_with_only_the_released_members_can_take_over(tmp_path):
    source = edited(RELAY, ("relay:Relay", "relay:Wrapper")) + WRAPPER
    with offering(tmp_path, {"relay.py": source}, relay="relay:SPEC"):
        cluster = ByHand(3, protocol="raft")
        cluster.heal(1_000_000)
        cluster.change(0, protocol="relay")
        cluster.heal()
        write = cluster.submit(1, set_("a", "1"))
        cluster.heal(1_000_000)
        assert [site.engine.epoch for site in cluster.sites] == [1, 1, 1]
        assert write.replies and not write.errors


BROKEN = [
    (Duty.PURITY, ("n=self.config.window", "n=2 + next(COUNT) % 7"), ("SPEC =", "COUNT = iter(range(999))\nSPEC =")),
    (Duty.RECALL, ("return batch, id_.slot", "return None")),
    (
        Duty.AGREEMENT,
        ("payload=batch, order", "payload=kit.NOP if self.config.me == 2 else batch, order"),
        ("return batch, id_", "return kit.NOP if self.config.me == 2 else batch, id_"),
    ),
    (Duty.AGREEMENT, (DECIDE, f"{DECIDE}, {DECIDE}")),
    (Duty.OUTCOMES, ("n=len(done)", "n=0")),
    (Duty.OUTCOMES, ("n=self.config.window", "n=0")),
    (Duty.OUTCOMES, ("return self.take(Entry(index=0, payload=event.batch))", SETTLED)),
    (Duty.PROGRESS, ("range(1, self.config.n)", "range(2, self.config.n)")),
    (Duty.READS, (PROPOSE, STALE_READ + PROPOSE)),
    (Duty.INDICES, ("kit.index_id(index)", "kit.index_id(index)._replace(lane=index % 3)")),
    (Duty.DECLARATIONS, ('b"l" + ', 'b"m" + ')),
    (Duty.DECLARATIONS, ("range(1, self.config.n)", "range(self.config.n)")),
    (Duty.DECLARATIONS, ("write_seq=self.saves", "write_seq=1000 - self.saves")),
    (Duty.DECLARATIONS, ("        return []\n", "")),
    (Duty.DECLARATIONS, ("[kit.Send(peers=(0,), message=entry)]", "[entry]")),
    (Duty.DECLARATIONS, ("peers=(0,)", "peers=0")),
    (Duty.DECLARATIONS, ("batch.data),)", "batch),)")),
    (Duty.DECLARATIONS, ("id=kit.index_id(index)", "id=index")),
    (Duty.DECLARATIONS, ("payload=batch, order", "payload=batch.data, order")),
    (Duty.DECLARATIONS, (DECIDE, f'{DECIDE}, kit.SetTimer(timer="t", at_us=0.5)')),
    (Duty.STATUS, (STATUS, STATUS + ' | {"leader": -1}'), ("codes=", "has_leader=True, codes=")),
    (Duty.STATUS, (STATUS, "{}")),
    (Duty.STATUS, (STATUS, STATUS + ' | {"own": self.own}')),
    (Duty.STATUS, ("codes=", "has_leader=True, codes=")),
]


@pytest.mark.parametrize("case", BROKEN, ids=lambda case: case[0].name)
def test_a_broken_duty_is_named(tmp_path, case):
    duty, *edits = case
    with relay(tmp_path, *edits):
        assert str(duty) in first_violation("relay", range(1, 30))


def test_a_probe_that_misses_a_decision_is_found_before_a_client_suffers(tmp_path):
    with relay(tmp_path, (PROPOSE, STALE_READ.replace("order=0", "order=self.known") + PROPOSE)):
        assert "serves a probe at" in first_violation("relay", range(1, 30))


def test_every_duty_is_written_and_checked():
    assert {duty for duty, *_ in BROKEN} == set(Duty)
    assert all(f"\n{duty.value}. *{duty.name.title()}.*" in interface.__doc__ for duty in Duty)


@pytest.mark.parametrize(
    ("edits", "reason"),
    [
        ([("codes=[120]", "codes=[120, 33]")], "raft has the message code 33"),
        ([("codes=[120]", "codes=[120, 192]")], "between 112 and 191"),
        ([("codes=[120]", "codes=[121]")], "Entry has the code 120, which it does not declare"),
        ([("message(120)", "message(192)")], "which Kept has taken"),
        ([('{b"l"', '{b"s"')], "the prefix b's' is taken"),
        ([('{b"l"', '{b""')], "no small letter"),
        ([('name="relay"', 'name="other"')], "with the name 'relay'"),
        ([("relay:Relay", "relay:Missing")], "AttributeError"),
        ([("from epaxos", "import missing\nfrom epaxos")], "No module named 'missing'"),
        ([("payload: kit", "batch: kit")], "with the name `payload`"),
        ([("codes=", 'latency="through the leader", codes=')], "needs has_leader"),
        ([("codes=", 'latency="leader", codes=')], "'nearest quorum' or 'through the leader'"),
        ([("codes=", 'invariants="relay", codes=')], "a list of modules"),
        ([('{b"l"', '{"l"')], "must be bytes"),
        ([("relay:Relay", "relay.Relay")], "'module:Class'"),
        ([("def status", "def state")], "must define status"),
        ([(" = kit.wire(kit.NUMBER)", "")], "index of Entry needs a kind"),
    ],
)
def test_a_faulty_package_is_refused_with_the_reason_and_disturbs_no_other(tmp_path, edits, reason):
    with relay(tmp_path, *edits):
        before = dict(TABLE)
        for ask in (lambda: spec_of("relay"), lambda: chosen("all")):
            with pytest.raises(ConfigError, match=f"'relay' of relay:SPEC is refused: .*{reason}"):
                ask()
        assert installed() == PROTOCOLS and before == TABLE


def test_an_entry_point_under_another_name_is_pointed_out(tmp_path):
    with offering(tmp_path, {"relay.py": RELAY}, mine="relay:SPEC"), pytest.raises(ConfigError, match=r"'mine' of"):
        spec_of("relay")


def test_a_package_that_offers_a_built_in_class_is_still_a_package():
    assert not PROTOCOLS["raft"]._replace(name="mine").is_built_in


NEVER = """
from epaxos.testing.invariants import Invariant

class Never(Invariant):
    name = reason = "never"

    def finished(self, final):
        raise self.no("it was asked")
"""


def test_the_invariants_of_a_spec_are_checked_or_refused(tmp_path):
    files = {"checks/__init__.py": "from checks.never import Never", "checks/never.py": NEVER}

    def violation(module):
        files["relay.py"] = edited(RELAY, ("codes=", f"invariants=[{module!r}], codes="))
        (tmp_path / module).mkdir()
        with offering(tmp_path / module, files, relay="relay:SPEC"):
            return first_violation("relay", [1])

    assert "it was asked" in violation("checks")
    for module, reason in (("absent", "cannot be imported"), ("relay", "have no subclass")):
        with pytest.raises(ConfigError, match=reason):
            violation(module)


def test_the_trace_has_the_events_and_effects_of_the_protocol(tmp_path):
    lines = []
    with relay(tmp_path):
        run_seed(1, protocol="relay", n=3, without=kinds_of(["all"]), commands=1, sink=lines.append)
    assert any(re.match(r" +1/1 steps Receive\(.* -> \[Save\(.*Decide\(", line) for line in lines)


def test_two_packages_share_no_code_and_no_name(tmp_path):
    files = {"relay.py": RELAY}
    files["twin.py"] = edited(RELAY, ("relay", "twin"), ("(120)", "(121)"), ("[120]", "[120, 121]"))
    files["second.py"] = edited(RELAY, ('name="relay"', 'name="raft"'), ("120", "122"))
    with offering(tmp_path, files, relay="relay:SPEC", twin="twin:SPEC", raft="second:SPEC"):
        assert list(installed()) == [*PROTOCOLS, "relay"] and spec_of("raft").is_built_in
        with pytest.raises(ConfigError, match="relay has the message code 120"):
            spec_of("twin")


@pytest.mark.parametrize("seeds", ["{}", "{3: 1}"])
def test_only_a_protocol_that_asks_for_seeds_is_drawn(tmp_path, seeds):
    with relay(tmp_path, ("codes=", f"seeds={seeds}, codes=")):
        assert chosen("all") == (*PROTOCOLS, "relay")
        assert drawn() == [*PROTOCOLS, *["relay"] * (seeds != "{}")]


def test_a_file_may_name_only_an_installed_protocol(tmp_path, cluster_text):
    text = 'protocol = "relay"\n' + cluster_text(3)
    with relay(tmp_path):
        assert Config.parse(text).protocol == "relay"
    with pytest.raises(ConfigError, match=r"relay.*not installed"):
        Config.parse(text)


def test_without_a_model_nothing_has_a_bound(tmp_path):
    with relay(tmp_path):
        with pytest.raises(ConfigError, match="relay has no model"):
            bounds.protocol_us("relay", MATRIX, "A")
        with pytest.raises(ConfigError, match="relay has no model"):
            plan(MATRIX, {"A": 1}, sizes=[3], protocols=["relay"])


def test_bounds_and_plans_follow_the_model_of_the_spec(tmp_path):
    with relay(tmp_path, ("codes=", 'has_leader=True, latency="through the leader", codes=')):
        assert [bounds.protocol_us("relay", MATRIX, site, "A") for site in "ABC"] == [60, 120, 140]
        assert plan(MATRIX, {"C": 1}, sizes=[3], protocols=["relay"])[0].leader == "C"


def test_the_page_and_the_example_use_only_the_kit():
    assert [name for name in kit.__all__ if name not in PAGE and name not in "".join(mencius().values())] == []
    outside = {*re.findall(r"(?m)^ *(?:from|import) (epaxos\b\S*)", "\n".join(mencius().values()))}
    assert outside == {"epaxos.protocols", "epaxos.protocols.kit", "epaxos.testing"}


MUTANTS = {
    "a skip is not durable": ("Vote(CHOSEN, NOP), is_urgent=True", "Vote(CHOSEN, NOP), is_urgent=False"),
    "a vote is not durable": ("is_urgent=vote.ballot != CHOSEN", "is_urgent=False"),
    "a revoker ignores votes": ("NOP if newest is None else newest.payload", "NOP"),
    "a promise does not stop the owner": ("else index <= promised.upto", "else False"),
    "a silent owner is never revoked": ("() if self._is_fetching else self._revoker.due(self._known)", "()"),
    "a probe asks no peer": ("self._rounds.has_majority(self._probes[0][0])", "True"),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_of_mencius_dies(tmp_path, name):
    with offering(tmp_path, mencius(MUTANTS[name]), mencius="epaxos_mencius:SPEC"):
        assert first_violation("mencius", range(1, 400), without=())
