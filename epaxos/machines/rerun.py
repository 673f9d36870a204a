"""`EPAXOS_RERUN`: how an operator tells a start that changed code is meant to run the logged commands.

A refusal spells out a token for the one change that it has found. So the variable admits no later change, even if it
stays set. It is a variable, and no argument, since the code may be an image that nobody can edit, as in a rollback.
"""

import hashlib
import os
from typing import Final

VARIABLE: Final = "EPAXOS_RERUN"


def why_not_rerun(change: object) -> str:
    """Return the advice on how to accept a change, or an empty text if the operator has. `change` is plain data."""
    token = hashlib.blake2b(ascii(change).encode(), digest_size=4).hexdigest()
    given = os.environ.get(VARIABLE, "").replace(",", " ").split()
    if token in given:
        return ""
    tokens = ",".join([*given, token])  # one log may hold several changes
    return f"If this code is meant to run what is logged, whatever that gives, start once with `{VARIABLE}={tokens}`"
