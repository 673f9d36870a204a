"""Looks at the long results that a replica holds for retries."""

from epaxos import Replica
from epaxos.engine.sessions.stamps import RESULT_BYTES


def long_results(replica: Replica) -> int:
    """Return how many long results the session table has."""
    sessions = replica.dispatcher.session_table._sessions.values()
    return sum(len(result) > RESULT_BYTES for session in sessions for result in session.results.values())
