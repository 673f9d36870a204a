"""The guards of a `DurableStateMachine`, each for particular database drivers. They are frozen: add no driver.

They watch drivers and not data, so they miss a loss that the driver hides, as when a pool reconnects to a server that
has forgotten commits. A `DatabaseMachine` needs none of them: `marks.py` has one rule for any database.

They stay because released programs rely on them. Without their savepoints and lifted timeouts, a failed read or a quiet
night would stop such a program, and without their checks a rollback would lose its writes unnoticed.
"""


def unwatched_notice(machine: object) -> str:
    """Return the text of `transaction_unguarded` for a machine of which no connection is watched."""
    return (
        f"{type(machine).__name__} has a database, but the replica watches no connection: a rollback or reconnect may "
        "lose commands unnoticed. Make it an `epaxos.DatabaseMachine`, which works with any driver"
    )
