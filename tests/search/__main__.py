"""`python -m tests.search`."""

import sys

from tests.search.cli import run

if __name__ == "__main__":
    sys.exit(run())
