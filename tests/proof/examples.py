"""Runs of the specification, in the notation of `traces`.

`REACHABLE` shows that every action and every outcome of a recovery can happen. `UNSAFE` shows why each rule is needed.
"""

from tests.proof.interpreter import Guard
from tests.proof.traces import Edit, Reachable, Unsafe

X3, XY3 = "3 AB, x A immediate", "3 AB, x A immediate, y C immediate"
XY5 = "5 ABC, x A immediate, y E immediate"
U3, V3 = "3 AB, x C unanimous", "3 AB, x A BC"
UU5 = "5 ABC, x D unanimous, y E unanimous"

FAST3 = "submit x; preaccept B x -; decide_fast x AB;"
FAST5 = "submit x; submit y; preaccept BC x -; decide_fast x ABC;"
WITNESSED3 = "submit x; preaccept C x -; decide_fast x AC;"
LOST3 = "upgrade A;" + WITNESSED3 + "lose_decision A x;"
WHOLE3 = "submit x; preaccept AB x -; decide_unanimous C x -; lose_decision C x;"


def validated(x: str, quorum: str, v: str = "-") -> str:
    """Return the steps in which a quorum joins ballot 1 and validates the candidate."""
    return f"join {quorum} {x} 1; pick_candidate {x} 1 {quorum} {v}; validate {quorum} {x} 1 {v};"


def kept(x: str, quorum: str) -> str:
    """Return the steps in which a quorum validates the empty vector, and decides it."""
    return validated(x, quorum) + f"keep {x} 1 -; vote_in {quorum} {x} 1 -;"


def nop(step: str, quorum: str) -> str:
    """Return a step that proposes NOP for x, and the steps that decide it."""
    return f"{step}; vote_in {quorum} x 1 nop"


RIVALS = "submit x; submit y; preaccept B x -; preaccept D y -;"
DIFFER = "submit x; submit y; preaccept A x -; preaccept B y -;"


def behind(v: str, low: str = "y", holders: str = "collect y CDE;") -> tuple[str, str]:
    """Return a run in which y is decided fast and garbage-collected. Then x, whose initDep lacks y, is validated."""
    return f"5 ABC, x A immediate {v}, y E immediate, c D checkpoint {low}", (
        f"submit x; preaccept B x {v}; submit y; preaccept CD y -; decide_fast y CDE; learn CD y -;"
        f"submit c; preaccept CE c {low}; decide_fast c CDE; learn CE c {low}; {holders}"
        f"join BCD x 1; pick_candidate x 1 BCD {v}; validate B x 1 {v}; validate_behind CD x 1 {v} c {low};"
    )


def then(trace: tuple[str, str], steps: str) -> tuple[str, str]:
    """Return a cluster and its steps, with further steps."""
    return trace[0], trace[1] + steps


def nop_after_fast(holders: str = "ABC") -> tuple[str, str]:
    """Return the run of S59: x is garbage-collected, y is kept without it, and a recovery of x applies W1."""
    return "5 ABC, x A immediate, y E immediate c, c B checkpoint x", (
        FAST5 + "preaccept D y c; join BCD y 1; pick_candidate y 1 BCD c; validate D y 1 c;" + validated("x", "BCD")
        + f"submit c; preaccept AC c x; decide_fast c ABC; learn BC x -; learn C c x; collect x {holders};"
        "validate_behind BC y 1 c c x; keep y 1 c; vote_in BCD y 1 c; nop_decided_later x 1 y; cast_vote DE x 1 nop;"
    )  # fmt: skip


REACHABLE = {
    "fast": Reachable(X3, FAST3 + "learn C x -", "-"),
    "slow": Reachable(XY3, "submit x; submit y; preaccept C x y; go_slow x AC y; vote_in AB x 0 y", "y"),
    "fast, outsider": Reachable("5 BCD, x A outsider", "submit x; preaccept BC x -; decide_fast x ABC", "-"),
    "voted": Reachable(
        V3,
        "submit x; preaccept BC x -; register_silently A x; lose_registration A x; form_union x -; vote_in AB x 0 -",
        "-",
    ),
    "unanimous": Reachable(U3, WHOLE3, "-"),
    "unanimous, by votes": Reachable(UU5, DIFFER + "preaccept BC x y; form_union x y; vote_in CDE x 0 y", "y"),
    "R1": Reachable(
        X3,
        "submit x; preaccept B x -; go_slow x AB -; cast_vote B x 0 -; join BC x 1;"
        "repeat_vote x 1 BC 0 -; vote_in BC x 1 -",
        "-",
    ),
    "R2": Reachable(X3, "submit x; preaccept B x -; join AC x 1;" + nop("nop_coordinator x 1 AC", "AC"), "nop"),
    "R2, by an earlier release": Reachable(
        X3, "submit x; preaccept C x -; join AC x 2; nop_coordinator x 2 AC; vote_in AC x 2 nop", "nop"
    ),
    "F3, a lost decision is kept": Reachable(X3, LOST3 + kept("x", "AB"), "-"),
    "E1, a lost submission is kept": Reachable(X3, "submit_and_lose x; preaccept B x -;" + kept("x", "BC"), "-"),
    "E2, a lost submission is given up": Reachable(
        X3, "submit_and_lose x; preaccept B x -; join AB x 1;" + nop("nop_coordinator x 1 AB", "AB"), "nop"
    ),
    "E6, peers decide a lost submission": Reachable(
        X3, "submit_and_lose x; preaccept BC x -; go_slow x BC -; vote_in BC x 0 -", "-"
    ),
    "R3": Reachable(X3, "submit x; join BC x 1;" + nop("nop_too_few x 1 BC BC", "BC"), "nop"),
    "V1": Reachable(X3, FAST3 + kept("x", "BC") + "validate_unheard C x 1 -", "-"),
    "V2": Reachable(
        XY5,
        RIVALS
        + "preaccept C y -; decide_fast y CDE; learn C y -;"
        + validated("x", "BCD")
        + nop("nop_decisive x 1 y", "BCD"),
        "nop",
    ),
    "V3": Reachable(XY5, RIVALS + validated("x", "BCD") + nop("nop_coordinator_away x 1 y CD", "BCD"), "nop"),
    "W1": Reachable(
        XY5,
        RIVALS + validated("x", "BDE") + "preaccept C y -; decide_fast y CDE;" + nop("nop_decided_later x 1 y", "BDE"),
        "nop",
    ),
    "W2": Reachable(
        XY5,
        RIVALS
        + validated("x", "BDE")
        + "preaccept B y x; go_slow y BDE x; vote_in BDE y 0 x; keep x 1 -; vote_in BDE x 1 -",
        "-",
    ),
    "V4, W3": Reachable(
        XY5,
        RIVALS
        + "preaccept C y -;"
        + validated("y", "ACD")
        + "tell_waiting y 1 CD;"
        + validated("x", "BCE")
        + nop("nop_outweighed x 1 y CD", "BCE"),
        "nop",
    ),
    "W4, coordinator": Reachable(
        XY5,
        RIVALS + validated("x", "BDE") + "join A x 1;" + nop("nop_coordinator x 1 BDE", "BDE"),
        "nop",
    ),
    "W4, vote": Reachable(
        XY5,
        RIVALS
        + "preaccept D x y; go_slow x ABD y; cast_vote A x 0 y;"
        + validated("x", "BDE")
        + "join A x 1; repeat_vote x 1 BDE 0 y; vote_in BDE x 1 y",
        "y",
    ),
    "L5": Reachable(V3, "submit x; preaccept BC x -; join BC x 1;" + nop("nop_voted x 1 BC", "BC"), "nop"),
    "K2, kept": Reachable(U3, WHOLE3 + kept("x", "BC"), "-"),
    "K2, K6": Reachable(
        U3,
        "submit x; preaccept A x -;" + validated("x", "AC") + "join B x 1;" + nop("nop_members_differ x 1 ABC", "AC"),
        "nop",
    ),
    "K3, ignored": Reachable(UU5, DIFFER + "register_silently D y;" + kept("x", "ADE"), "-"),
    "K3, ahead": Reachable(
        UU5, DIFFER + kept("y", "BDE") + validated("x", "ADE") + nop("nop_decisive x 1 y", "ADE"), "nop"
    ),
    "K4": Reachable(
        "3 AB, x C unanimous, y A immediate",
        "submit x; submit y; preaccept B x -; preaccept C y -;"
        + validated("x", "BC")
        + nop("nop_decisive x 1 y", "BC"),
        "nop",
    ),
    "K7": Reachable(
        U3,
        "submit x; preaccept A x -; pick_own_answer A x 1 -; join C x 1; validate AC x 1 -; join A x 1;"
        "pick_candidate x 1 AC -; keep x 1 -; vote_in AC x 1 -",
        "-",
    ),
    "K1, after a join": Reachable(U3, "submit x; preaccept AB x -; join AC x 1; decide_unanimous A x -", "-"),
    "K5": Reachable(
        "5 BCD, x A outsider",
        "submit x; preaccept E x -; join BCE x 1;" + nop("nop_too_few_members x 1 BCE BC", "BCE"),
        "nop",
    ),
    "D7, the checkpoint is a competitor": Reachable(*then(behind("-"), nop("nop_decisive x 1 c", "BCD")), "nop"),
    "I9, through the checkpoint": Reachable(*then(behind("c"), "keep x 1 c; vote_in BCD x 1 c"), "c"),
    "D8, NOP is proposed after a fast decision": Reachable(*nop_after_fast(), "-"),
}

SLOW3 = "submit x; preaccept B x -; go_slow x AB -;"
WHOLE5 = "submit x; submit y; preaccept ABC x -; decide_unanimous A x -; preaccept D y -;"
UY5 = "5 ABC, x A unanimous, y E outsider"
LATE_Y = "preaccept CD y -; decide_fast y CDE"

UNSAFE = [
    Unsafe(
        Guard("preaccept", "I4: the answer has initDep"),
        "3 AB, x A immediate y, y A immediate",
        "submit y; submit x; preaccept BC x -; go_slow x BC -; vote_in AB x 0 -",
        "validity",
    ),
    Unsafe(
        Guard("submit", "D2: own lane"),
        "3 AB, x A immediate, y A immediate",
        FAST3 + "submit y; preaccept B y -; decide_fast y AB",
        "visibility",
    ),
    Unsafe(
        Guard("submit", "I5: initDep names what is registered"),
        "3 AB, x A immediate, y B immediate",
        FAST3 + "submit y; preaccept C y -; decide_fast y BC",
        "visibility",
    ),
    Unsafe(
        Guard("preaccept", "I5: the answer names what is registered"),
        XY3,
        FAST3 + "submit y; preaccept B y -; decide_fast y BC",
        "visibility",
    ),
    Unsafe(
        Guard("preaccept", "L2: no ballot joined"),
        U3,
        "submit x; join BC x 1; preaccept AB x -; decide_unanimous A x -;" + nop("nop_members_differ x 1 BC", "BC"),
        "agreement",
    ),
    Unsafe(
        Guard("decide_fast", "a fast quorum"),
        "7 ABCD, x A immediate",
        "submit x; preaccept BCD x -; decide_fast x ABCD; join DEFG x 1;" + nop("nop_too_few x 1 DEFG EFG", "DEFG"),
        "agreement",
    ),
    Unsafe(
        Guard("decide_fast", "I11: no ballot joined"),
        X3,
        "submit x; preaccept B x -; join AC x 1; decide_fast x AB;" + nop("nop_coordinator x 1 AC", "BC"),
        "agreement",
    ),
    Unsafe(
        Guard("decide_fast", "I6: not after Accept"),
        XY3,
        "submit x; submit y; preaccept C x y; go_slow x AC y; vote_in BC x 0 y; lose_decision B x;"
        "preaccept B x -; decide_fast x AB",
        "agreement",
    ),
    Unsafe(
        Guard("decide_fast", "K5: f members agree"),
        "5 BCD, x A outsider",
        "submit x; preaccept BE x -; decide_fast x ABE; join CDE x 1;" + nop("nop_too_few_members x 1 CDE CD", "CDE"),
        "agreement",
    ),
    Unsafe(
        Guard("form_union", "L4: all answers"),
        "3 AB, x A BC, y C immediate",
        "submit x; submit y; preaccept B x -; form_union x -; vote_in AB x 0 -; preaccept A y -; decide_fast y AC",
        "visibility",
    ),
    Unsafe(
        Guard("decide_unanimous", "K0: only if unanimous"),
        "3 BC, x A BC",
        "submit x; preaccept BC x -; decide_unanimous A x -; join BC x 1;" + nop("nop_voted x 1 BC", "BC"),
        "agreement",
    ),
    Unsafe(
        Guard("cast_vote", "I1: no higher ballot joined"),
        X3,
        SLOW3 + "join AC x 1; vote_in AB x 0 -;" + nop("nop_coordinator x 1 AC", "BC"),
        "agreement",
    ),
    Unsafe(
        Guard("lose_decision", "F2: a fast decision is durable or has its required acceptors"),
        X3,
        "upgrade A;" + FAST3 + "lose_decision A x; join AC x 1;" + nop("nop_coordinator x 1 AC", "AC"),
        "agreement",
    ),
    Unsafe(
        Guard("lose_decision", "F2: only from cluster version 4 on"),
        X3,
        WITNESSED3 + "lose_decision A x; join AB x 2; nop_coordinator x 2 AB; vote_in AB x 2 nop",
        "agreement",
    ),
    Unsafe(
        Guard("join", "F2: an earlier release gets no answer"),
        X3,
        LOST3 + "join AB x 2; nop_coordinator x 2 AB; vote_in AB x 2 nop",
        "agreement",
    ),
    Unsafe(
        Guard("nop_coordinator", "F3: a required acceptor disagrees"),
        X3,
        LOST3 + "join AB x 1;" + nop("nop_coordinator x 1 AB", "AB"),
        "agreement",
    ),
    Unsafe(
        Guard("tell_waiting", "F4: k leaves the coordinator out"),
        XY5,
        FAST5
        + "preaccept D y -;"
        + validated("y", "CDE")
        + "tell_waiting y 1 DE;"
        + validated("x", "BCD")
        + nop("nop_outweighed x 1 y DE", "BCD"),
        "agreement",
    ),
    Unsafe(
        Edit("name_from_now_on(coordinator(x), x)  # E3", "lost[x] = True"),
        "5 ABC, x A immediate, y B immediate",
        "submit_and_lose y; preaccept E y -; submit x; preaccept BC x -; decide_fast x ABC;"
        + validated("x", "CDE")
        + nop("nop_coordinator_away x 1 y DE", "CDE"),
        "agreement",
    ),
    Unsafe(
        Guard("submit", "D2: own lane"),
        "3 AB, x A immediate, y A immediate",
        "submit_and_lose x; preaccept B x -;" + kept("x", "BC") + "submit y; preaccept B y -; decide_fast y AB",
        "visibility",
    ),
    Unsafe(
        Guard("join", "R0: a decision is told instead"),
        X3,
        FAST3 + "join AC x 1;" + nop("nop_coordinator x 1 AC", "BC"),
        "agreement",
    ),
    Unsafe(
        Guard("nop_voted", "R1 comes first"),
        V3,
        "submit x; preaccept BC x -; form_union x -; vote_in AB x 0 -; join BC x 1;" + nop("nop_voted x 1 BC", "BC"),
        "agreement",
    ),
    Unsafe(
        Guard("repeat_vote", "R1: newest"),
        X3,
        SLOW3
        + "cast_vote B x 0 -; join AC x 1;"
        + nop("nop_coordinator x 1 AC", "AC")
        + "; join BC x 2; repeat_vote x 2 BC 0 -; vote_in BC x 2 -",
        "agreement",
    ),
    Unsafe(
        Guard("nop_coordinator", "R2: the coordinator has joined"),
        X3,
        FAST3 + "join BC x 1;" + nop("nop_coordinator x 1 BC", "BC"),
        "agreement",
    ),
    Unsafe(
        Edit("disagree(T, Q, x, b) and over_e(T)", "disagree(T, Q, x, b) and just_e(T)"),
        X3,
        FAST3 + "join BC x 1;" + nop("nop_too_few x 1 BC C", "BC"),
        "agreement",
    ),
    Unsafe(
        Edit("register(r, x)  # R4", ""),
        XY5,
        "submit x; submit y; preaccept B x -;" + kept("x", "BCD") + LATE_Y,
        "visibility",
    ),
    Unsafe(
        Guard("keep", "R4: all of Q have validated"),
        XY5,
        "submit x; submit y; preaccept B x -; join BCD x 1; pick_candidate x 1 BCD -;"
        "validate B x 1 -; keep x 1 -; vote_in BCD x 1 -;" + LATE_Y,
        "visibility",
    ),
    Unsafe(
        Guard("keep", "W2: all competitors yield"),
        XY5,
        "submit x; submit y; preaccept B x -;" + LATE_Y + ";" + kept("x", "BCD"),
        "visibility",
    ),
    Unsafe(
        Guard("nop_decisive", "V2: decided or ahead"),
        XY5,
        FAST5 + validated("x", "CDE") + nop("nop_decisive x 1 y", "CDE"),
        "agreement",
    ),
    Unsafe(
        Guard("nop_coordinator_away", "V3: its coordinator is outside Q"),
        XY5,
        FAST5 + validated("x", "CDE") + nop("nop_coordinator_away x 1 y DE", "CDE"),
        "agreement",
    ),
    Unsafe(
        Guard("nop_coordinator_away", "V3: e disagree"),
        XY5,
        FAST5 + "preaccept D y -;" + validated("x", "BCD") + nop("nop_coordinator_away x 1 y D", "BCD"),
        "agreement",
    ),
    Unsafe(
        Guard("nop_decided_later", "W1: decided without x"),
        XY5,
        FAST5
        + validated("x", "CDE")
        + "preaccept BC y x; go_slow y BCE x; vote_in BCE y 0 x;"
        + nop("nop_decided_later x 1 y", "CDE"),
        "agreement",
    ),
    Unsafe(
        Guard("nop_outweighed", "W3: k above n - f - e"),
        XY5,
        FAST5
        + "preaccept D y -;"
        + validated("y", "ABD")
        + "tell_waiting y 1 D;"
        + validated("x", "BCD")
        + nop("nop_outweighed x 1 y D", "BCD"),
        "agreement",
    ),
    Unsafe(
        Guard("nop_voted", "L5: only if voted"),
        U3,
        WHOLE3 + "join BC x 1;" + nop("nop_voted x 1 BC", "BC"),
        "agreement",
    ),
    Unsafe(
        Guard("nop_coordinator_away", "L6: an immediate competitor"),
        "5 ABC, x A immediate, y B BDE",
        FAST5 + "preaccept D y -;" + validated("x", "CDE") + nop("nop_coordinator_away x 1 y DE", "CDE"),
        "agreement",
    ),
    Unsafe(
        Guard("nop_coordinator", "K2: never R2"),
        U3,
        WHOLE3 + "join BC x 1;" + nop("nop_coordinator x 1 BC", "BC"),
        "agreement",
    ),
    Unsafe(
        Guard("nop_too_few", "K2: never R3"),
        "7 ABCD, x A unanimous",
        "submit x; preaccept ABCD x -; decide_unanimous A x -; join DEFG x 1;"
        + nop("nop_too_few x 1 DEFG EFG", "DEFG"),
        "agreement",
    ),
    Unsafe(
        Guard("pick_candidate", "K2: the members agree"),
        "3 AB, x C unanimous, y C unanimous",
        "submit x; preaccept AB x y; decide_unanimous A x y;" + kept("x", "BC"),
        "agreement",
    ),
    Unsafe(
        Guard("pick_own_answer", "K7: its own answer"),
        UU5,
        "submit x; submit y; preaccept ABC x -; decide_unanimous A x -; pick_own_answer B y 1 -; validate D y 1 -;"
        + validated("x", "CDE")
        + nop("nop_decisive x 1 y", "CDE"),
        "agreement",
    ),
    Unsafe(
        Guard("pick_own_answer", "K7: only a member"),
        UU5,
        "submit x; submit y; preaccept ABC x -; decide_unanimous A x -; preaccept D y -; pick_own_answer D y 1 -;"
        "validate D y 1 -;" + validated("x", "CDE") + nop("nop_decisive x 1 y", "CDE"),
        "agreement",
    ),
    Unsafe(
        Guard("pick_candidate", "one candidate"),
        UU5,
        DIFFER
        + "preaccept B x y; preaccept A y x; pick_own_answer B x 1 y;"
        + kept("y", "BDE")
        + "validate ADE x 1 y; join ADE x 1; pick_candidate x 1 ADE -; keep x 1 -; vote_in ADE x 1 -",
        "visibility",
    ),
    Unsafe(
        Edit("tried[r, x, v] = True", "tried[r, x, v] = False"),
        UU5,
        DIFFER + kept("y", "BDE") + kept("x", "ADE"),
        "visibility",
    ),
    Unsafe(
        Edit("immediate(y) and coordinator(y) in core", "immediate(y)"),
        UY5,
        WHOLE5 + validated("x", "CDE") + nop("nop_decisive x 1 y", "CDE"),
        "agreement",
    ),
    Unsafe(
        Edit("unanimous(x) and unanimous(y) and all(x in w", "unanimous(x) and all(x in w"),
        "5 ABC, x A unanimous, y E BDE",
        "submit x; submit y; preaccept A x -; preaccept BDE y -; form_union y -; vote_in BDE y 0 -;" + kept("x", "ADE"),
        "visibility",
    ),
    Unsafe(
        Guard("nop_coordinator_away", "K4: never V3"),
        UY5 + ", z A immediate",
        "submit x; submit y; preaccept ABC x z; decide_unanimous A x z; preaccept D y -;"
        + validated("x", "BCD", "z")
        + nop("nop_coordinator_away x 1 y BC", "BCD"),
        "agreement",
    ),
    Unsafe(
        Guard("nop_outweighed", "K4: never W3"),
        "9 ABCDE, x A unanimous, y I outsider",
        "submit x; submit y; preaccept ABCDE x -; decide_unanimous A x -; preaccept FGH y -;"
        + validated("y", "DEFGH")
        + "tell_waiting y 1 FGH;"
        + validated("x", "DEFGH")
        + nop("nop_outweighed x 1 y FGH", "DEFGH"),
        "agreement",
    ),
    Unsafe(
        Guard("tell_waiting", "K4: no Waiting"),
        "5 ABC, x A immediate, y E unanimous",
        "submit x; submit y; preaccept DE x -; decide_fast x ADE; preaccept BC y -;"
        + validated("y", "BCD")
        + "tell_waiting y 1 BC;"
        + validated("x", "BCD")
        + nop("nop_outweighed x 1 y BC", "BCD"),
        "agreement",
    ),
    Unsafe(
        Guard("validate_behind", "D7: c itself stays"),
        *then(behind("-", "yc", "collect y CDE; collect c CDE;"), "keep x 1 -; vote_in BCD x 1 -"),
        "visibility",
    ),
    Unsafe(
        Guard("collect", "D8: a majority holds it"),
        *then(nop_after_fast("AB"), "lose_decision C x; vote_in CDE x 1 nop"),
        "agreement",
    ),
    Unsafe(
        Guard("lose_decision", "D8: a snapshot is durable"),
        *then(nop_after_fast(), "lose_decision C x; vote_in CDE x 1 nop"),
        "agreement",
    ),
    Unsafe(
        Guard("cast_vote", "R0: a decision is told instead"),
        *then(nop_after_fast(), "vote_in CDE x 1 nop"),
        "agreement",
    ),
]
