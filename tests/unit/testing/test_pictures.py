"""`epaxos scenario --draw`: what a picture shows and leaves out. `test_scenarios.py` draws every file."""

import json
import re

import pytest

from epaxos.cli import run
from epaxos.testing.scenarios.pictures import draw


def lines(diagram):
    return [line.strip() for line in diagram.splitlines()]


def messages(commands):
    return [line for line in lines(draw(commands, "test").messages)[1:] if not line.startswith("participant")]


def edges(commands):
    graph = draw(commands, "test").graph
    names = dict(re.findall(r'(n\d+)\["(\w+) =', graph))
    return {names[source] + names[target] for source, target in re.findall(r"(n\d+) --> (n\d+)", graph)}


def test_a_lost_message_is_drawn_once_and_only_if_no_copy_arrives():
    assert messages("cluster 3\nsubmit A x SET k 1\nexchange A->B PreAccept\ndrop *->*") == [
        "Note over A: client: x = SET k 1",
        "A->>B: PreAccept x dep={}",
        "B->>A: PreAcceptOK x dep={}",
        "Note over A: commits x on the fast path<br>executes x<br>answers x: OK",
        "A--xB: Commit x dep={} (lost)",
    ]


def test_a_message_to_a_crashed_replica_is_lost():
    assert messages("cluster 3\nsubmit A x SET k 1\ncrash B\ndeliver A->B")[1:] == [
        "Note over B: crash B",
        "A--xB: PreAccept x dep={} (lost)",
    ]


@pytest.mark.parametrize(("command", "copies"), [("settle", 1), ("deliver A->B", 2)])
def test_a_repeated_message_is_drawn_only_if_the_file_delivers_it_by_name(command, copies):
    drawn = messages(f"cluster 3\nsubmit A x SET k 1\ndup A->B\n{command}")
    assert drawn.count("A->>B: PreAccept x dep={}") == copies


def test_a_heal_shows_only_what_clients_got():
    assert messages("cluster 3 protocol=raft\nheal 5s\nsubmit A x SET k 1\nheal 5s\nheal 5s") == [
        "Note over A: client: x = SET k 1",
        "Note over A,C: heal 5s",
        "Note over A: answers x: OK",
    ]


def test_a_restart_does_not_draw_its_replay_as_an_execution():
    drawn = messages("cluster 3\nsubmit A x SET k 1\nheal 5s\ncrash B\nrestart B\nsubmit B y SET k 2\nsettle")
    assert "Note over B: crash B<br>restart B<br>client: y = SET k 2" in drawn
    assert "executes y" in str(drawn) and "executes x" not in str(drawn)


def test_the_graph_has_no_edge_without_a_conflict_and_none_that_a_lane_implies():
    """The vector of z covers all three commands of A. y has another key, and x leads to w."""
    writes = ("A w SET k 1", "A y SET other 1", "A x SET k 2", "B z SET k 3")
    assert edges("cluster 3\n" + "".join(f"submit {each}\nsettle\n" for each in writes)) == {"xw", "zx"}


def test_the_graph_of_a_log_is_a_chain_even_without_conflicts():
    commands = "cluster 3 protocol=raft\nheal 5s\nsubmit A x SET a 1\nsettle\nsubmit A y SET b 1\nsettle"
    graph = lines(draw(commands, "test").graph)
    assert graph[2:] == [
        'n2["x = SET a 1<br>executes 2nd"]',
        'n3["y = SET b 1<br>executes 3rd"]',
        "n2 --> n1",
        "n3 --> n2",
    ]


def test_no_text_of_a_command_reaches_mermaid_as_syntax():
    picture = draw(f"cluster 1\nsubmit A x SET '\"]; <b>#%%`' {'v' * 500}", "test")
    for diagram in picture:
        assert "#34;]#59; #60;b#62;#35;#37;#37;#96;" in diagram and "v…" in diagram and len(diagram) < 300


def test_the_command_line_prints_markdown_or_json_and_changes_no_file(tmp_path, capsys):
    path = tmp_path / "one.txt"
    path.write_text(text := "cluster 3\nsubmit A x SET k 1\n----\nan output that is wrong\n")
    assert run(["scenario", "--draw", "--json", str(path)]) == 0
    drawn = json.loads(capsys.readouterr().out)[str(path)]
    assert "nothing is decided" in drawn["graph"]
    assert run(["scenario", "--draw", str(path)]) == 0
    assert re.findall("```mermaid\n(.*?)\n```", capsys.readouterr().out, re.DOTALL) == [*drawn.values()]
    assert run(["scenario", "--draw", "--rewrite", str(path)]) == 2
    assert "--rewrite: not with --draw" in capsys.readouterr().err and path.read_text() == text


@pytest.mark.parametrize(("text", "why"), [("cluster 3\n\nfly A\n", "line 3: 'fly' is not"), ("", "nothing happens")])
def test_a_file_that_cannot_be_drawn_says_why(tmp_path, capsys, text, why):
    (path := tmp_path / "one.txt").write_text(text)
    assert run(["scenario", "--draw", str(path)]) == 1
    assert f"{path}: {why}" in capsys.readouterr().err
