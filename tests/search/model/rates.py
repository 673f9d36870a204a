"""The kinds of walks, as chances from which each walk draws its own.

A walk with a little of everything meets some bugs only once in millions of walks. So a walk has a profile. One in five
is a mix. Three look for the situations in which recoveries have been got wrong most often, and one has checkpoints.
Walks with scheduled instances have one more. `STANDOFF`, `AMNESIA`, `STALL` and `REMATCH` are never drawn: the number
of a walk selects them.
"""

import random
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from epaxos.messages import Kept, Message, Part
from epaxos.protocols.epaxos.messages import (
    Accept,
    AcceptOK,
    Commit,
    PreAccept,
    PreAcceptOK,
    Proposal,
    Recover,
    RecoverOK,
    Validate,
    ValidateOK,
)

Rates = tuple[float, ...]
"""A walk, or one kind of message of one ballot in it, draws one of these."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WalkProfile:
    """The chances of the events of a walk."""

    name: str
    losses: Mapping[type[Message], Rates]
    """The loss of each kind of message, drawn for each ballot of each id. Other kinds are never lost."""
    lates: Mapping[type[Message], Rates] = field(default_factory=dict)
    """The chance that such a message comes late."""
    late: Rates = (0.0,)
    """The chance that a message comes late, for the kinds that `lates` does not name."""
    commands: tuple[int, ...] = (2, 2, 3)
    """The number of lanes that submit."""
    more: float = 0.0
    """The chance of a second command in a lane, and of one that conflicts with nothing."""
    checkpoints: tuple[int, ...] = ()
    """The number of checkpoints among the commands."""
    recoveries: tuple[int, ...] = (3,)
    one_victim: float = 0.5
    """The chance that all recoveries are of one lane."""
    crash: float = 0.0
    crashes: tuple[int, ...] = ()
    """The number of crashes that hit coordinators one after the other, in place of `crash`. All disks are slow then."""
    fatal: tuple[type[Message], ...] = ()
    """A replica that crashes does so right after its first message of a type drawn from these, unless it
    did before."""
    stalls: bool = False
    """True if the replicas are distant, and the disk of the next one to crash seldom syncs more than its limit."""
    silence: float = 0.3
    """The chance that a coordinator falls silent."""
    brisk: float = 0.5
    """The chance that the newest message arrives first, so that a recovery ends before anything else happens."""
    duplicate: Rates = (0.0,)
    """The chance that a message arrives twice."""
    alone: Rates = (0.02, 0.1, 0.3)
    """The chance of an event other than a delivery while there is something to deliver."""
    eager: Rates = (0.6, 0.25, 0.05)
    """The chance that such an event is a submission, while there are any left. Late ones meet the recoveries of the
    first."""
    is_cut_off: bool = False
    """True if a coordinator takes no part in the recoveries of its own lane. Rule R2 then never ends them."""
    competitors: tuple[int, ...] = ()
    """The most competitors that an answer to Validate names, unless it is the limit that ships."""


MEDLEY: Final = WalkProfile(
    name="medley",
    losses={
        PreAccept: (0.0, 0.3, 0.7),
        PreAcceptOK: (0.0, 0.2, 0.6),
        Accept: (0.0, 0.4, 0.8),
        AcceptOK: (0.0, 0.5, 0.9),
        Commit: (0.0, 0.8, 1.0, 1.0),
        Recover: (0.0, 0.2, 0.5),
        RecoverOK: (0.0, 0.2, 0.4),
        Validate: (0.0, 0.2),
        ValidateOK: (0.0, 0.2),
    },
    late=(0.0, 0.0, 0.9),
    more=0.2,
    recoveries=(1, 2, 3, 3, 3),
    crash=0.4,
    duplicate=(0.0, 0.05, 0.25),
)

DUEL: Final = WalkProfile(
    name="duel",
    losses={
        PreAccept: (0.3, 0.6),
        PreAcceptOK: (0.3, 0.9),
        Accept: (0.3, 0.8),
        AcceptOK: (0.5, 1.0),
        Commit: (1.0,),
        Recover: (0.2, 0.5),
        RecoverOK: (0.0, 0.3),
    },
    lates={Recover: (0.0, 0.6), RecoverOK: (0.0, 0.4), PreAccept: (0.0, 0.4)},
    commands=(1, 2),
    recoveries=(3, 4),
    one_victim=1.0,
    crash=0.3,
    silence=0.2,
    brisk=0.9,
    alone=(0.02,),
)
"""One id, one recovery after the other, and few replicas learn what was chosen: votes of many ballots (S1, S30)."""

RIVALS: Final = WalkProfile(
    name="rivals",
    losses={
        PreAccept: (0.4, 0.6, 0.75),
        PreAcceptOK: (0.0,),
        Accept: (0.0, 0.7),
        AcceptOK: (0.0, 0.7),
        Commit: (0.5, 1.0),
        Recover: (0.3, 0.5),
    },
    lates={PreAcceptOK: (0.0, 0.9), Commit: (0.0, 0.9)},
    commands=(2,),
    recoveries=(2, 3),
    one_victim=0.0,
    silence=0.3,
    duplicate=(0.0, 0.25),
    alone=(0.05, 0.2),
    eager=(0.9, 0.05),
)
"""Two commands that few replicas have seen, and two recoveries that meet (S3 to S8, S45)."""

RELAPSE: Final = WalkProfile(
    name="relapse",
    losses={
        PreAccept: (0.0, 0.3),
        Accept: (0.0, 0.3),
        AcceptOK: (0.0, 0.9),
        Commit: (0.8, 1.0),
        Recover: (0.2, 0.5),
    },
    lates={PreAccept: (0.5, 0.9), Accept: (0.0, 0.5)},
    commands=(1, 2),
    recoveries=(1, 2),
    one_victim=1.0,
    crash=1.0,
    fatal=(PreAcceptOK, AcceptOK, RecoverOK, RecoverOK, ValidateOK),
    silence=0.0,
    alone=(0.1, 0.3),
)
"""A replica dies right after its answer, and is then asked for what it has just ruled out (S14, S30)."""

AGED: Final = WalkProfile(
    name="aged",
    losses={
        PreAccept: (0.0, 0.3),
        PreAcceptOK: (0.0, 0.3),
        AcceptOK: (0.0, 0.5),
        Commit: (0.0, 0.3, 0.6),
        Recover: (0.0, 0.3),
        Kept: (0.0, 0.5),
    },
    lates={PreAccept: (0.0, 0.6), PreAcceptOK: (0.0, 0.3), Commit: (0.0, 0.5), Part: (0.0, 0.3)},
    commands=(1, 2, 3),
    more=0.5,
    checkpoints=(1, 1, 2),
    recoveries=(1, 2, 3),
    crash=0.4,
    silence=0.2,
    duplicate=(0.0, 0.1),
    alone=(0.05, 0.2),
)
"""Checkpoints execute, and what they replace is collected and compacted while old messages are still on their way (S39,
S53 to S58)."""

DISORDER: Final = WalkProfile(
    name="disorder",
    losses={
        PreAccept: (0.0, 0.0, 0.3),
        PreAcceptOK: (0.0, 0.7, 1.0),
        Accept: (0.0, 0.9),
        AcceptOK: (0.7, 1.0),
        Commit: (1.0,),
        Recover: (0.3, 0.5),
    },
    lates={Recover: (0.0, 0.9), Accept: (0.0, 0.9)},
    recoveries=(2, 3, 4),
    one_victim=0.0,
    crash=0.2,
    silence=0.1,
    brisk=0.0,
    alone=(0.1, 0.3),
    eager=(1.0,),
)
"""Most replicas register all commands, in differing orders, and few hear the answers."""

STANDOFF: Final = WalkProfile(
    name="standoff",
    losses={
        PreAccept: (0.5,),
        Accept: (0.0, 0.7),
        AcceptOK: (0.0, 0.7),
        Recover: (0.2,),
    },
    lates={PreAcceptOK: (0.9, 1.0), Commit: (0.0, 0.9)},
    commands=(2, 2, 3),
    recoveries=(4, 6),
    one_victim=0.0,
    silence=0.0,
    alone=(0.2, 0.5),
    eager=(1.0,),
    is_cut_off=True,
    competitors=(1, 2),
)
"""Recoveries wait for competitors, until a decision (W1, W2), more evidence (W3) or a new ballot (W6) ends the wait."""

AMNESIA: Final = WalkProfile(
    name="amnesia",
    losses={
        PreAccept: (0.0, 0.3, 0.6),
        PreAcceptOK: (0.0, 0.0, 0.3),
        Accept: (0.0, 0.7, 1.0),
        AcceptOK: (0.0, 0.7),
        Commit: (1.0,),
        Recover: (0.3, 0.6, 1.0),
    },
    lates={PreAccept: (0.0, 0.5)},
    commands=(2,),
    more=0.3,
    recoveries=(1, 2, 3),
    one_victim=0.0,
    crashes=(1, 1, 2, 3),
    fatal=(PreAccept, PreAccept, Commit),
    silence=0.2,
    alone=(0.05, 0.2),
    eager=(0.9, 0.3),
)
"""Coordinators lose the record of what they have just sent or decided (E1, F2)."""

STALL: Final = WalkProfile(
    name="stall",
    losses={
        PreAccept: (0.0, 0.0, 0.3),
        Accept: (0.0, 0.5),
        Proposal: (0.0, 0.5),
        AcceptOK: (0.0, 0.5),
        Commit: (0.5, 1.0),
        Recover: (0.3, 0.6),
    },
    lates={Proposal: (0.0, 0.5)},
    commands=(1, 2, 2),
    more=0.3,
    recoveries=(0, 1, 2),
    one_victim=0.0,
    crashes=(1, 1, 2),
    fatal=(Proposal, Commit, Commit),
    stalls=True,
    silence=0.1,
    alone=(0.01, 0.05),
    eager=(0.9, 0.3),
)
"""Peers decide an instance, or begin to, and its coordinator loses every record of it (E6)."""

REMATCH: Final = WalkProfile(
    name="rematch",
    losses={
        PreAccept: (0.5,),
        PreAcceptOK: (1.0,),
        Accept: (0.5, 1.0),
        AcceptOK: (1.0,),
        Commit: (1.0,),
        Recover: (0.4,),
    },
    lates=DUEL.lates,
    commands=(2,),
    recoveries=(5, 7),
    one_victim=1.0,
    silence=0.0,
    brisk=0.9,
    alone=(0.02,),
)
"""A longer `DUEL`: a replica with an old vote promises several later ballots, and votes in none of them (S1)."""

PROFILES: Final = (MEDLEY, DUEL, RIVALS, RELAPSE, AGED)
_NEVER_DRAWN: Final = {profile.name: profile for profile in (STANDOFF, AMNESIA, STALL, REMATCH)}


def draw(rng: random.Random, name: str | None = None, *, has_kinds: bool = False) -> WalkProfile:
    """Return the profile of a walk: the one of this name, or a random one."""
    if name in _NEVER_DRAWN:
        return _NEVER_DRAWN[name]
    profiles = (*PROFILES, DISORDER, DISORDER, DISORDER) if has_kinds else PROFILES
    return rng.choice([profile for profile in profiles if name in (None, profile.name)])
