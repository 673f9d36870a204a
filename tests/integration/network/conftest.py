"""The fixtures of the tests of links."""

import pytest


@pytest.fixture(autouse=True)
def plain_links(incompressible):
    """Most tests here load a link with filler."""
