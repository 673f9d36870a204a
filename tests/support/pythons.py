"""The mark of tests whose programs use what is new in Python 3.15."""

import sys

import pytest

needs_3_15 = pytest.mark.skipif(sys.version_info < (3, 15), reason="it needs Python 3.15")
