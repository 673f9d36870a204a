"""The searches for faults: simulators, the model, generators and fuzzers. `python -m tests.search` lists them."""

import sys


def explain_if_asked(text: str | None) -> None:
    """Give `--help` to a search that has no options: print the text, and exit."""
    if {"-h", "--help"} & {*sys.argv[1:]}:
        print(text)
        sys.exit()
