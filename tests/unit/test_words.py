"""The identifiers of the code use the terms of the glossary, not other words for the same things."""

from __future__ import annotations

import re
from typing import Final

import pytest

from tests.support.modules import MODULES, ROOT

TERMS: Final = {
    "seat|seats": "runner",
    "succession": "reconfiguration",
    "stretch|stretches": "segment",
    "keepers": "holders",
    "entangled|entangles": "contended",
    "stirred": "dirty",
    "acquaintance": "peer record",
    "objection": "refusal reason",
    "law|laws": "invariant",
    "temper|tempers": "walk profile",
    "hunt|hunts": "mutation run",
}
"""Words that no identifier has, each with the term to use."""
CORE_TERMS: Final = {
    "floor|floors": "low watermark",
    "life|lives": "incarnation",
    "group|groups": "SCC, or write batch",
    "stream|streams": "connection",
    "twin|twins": "clone, or fallback",
    "strip|strips": "slot list",
    "lot|lots": "wait list",
}
"""Further words that are kept out of the pure core. Elsewhere they have their ordinary meanings."""
CORE: Final = ("engine", "protocols", "execution", "sessions")
RELEASED: Final = {"entangled_window", "stream"}
"""The name of a setting, and a field of `Submit`."""

_TEXT: Final = re.compile(r'''(?s)""".*?"""|"(?:\\.|[^"\\\n])*"|'(?:\\.|[^'\\\n])*'|#[^\n]*''')
_HINT: Final = re.compile(r'''(?m)^ *r?"""(?:What|That of|Those|The same)\b.*''')
_WORD: Final = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")


def misnamed(source: str, terms: dict[str, str]) -> dict[str, str]:
    """Return each identifier of `source` that has one of the words, with the term to use."""
    names = set(re.findall(r"\b(?<!\.)[A-Za-z_]\w*|(?<=self\.)\w+", _TEXT.sub("", source))) - RELEASED
    instead = {word: term for words, term in terms.items() for word in words.split("|")}
    return {name: instead[word] for name in names for word in map(str.lower, _WORD.findall(name)) if word in instead}


def test_a_docstring_names_its_subject() -> None:
    assert _HINT.search('    size = 0\n    """What is left."""')
    assert {name: found for name, path in MODULES.items() if (found := _HINT.findall(path.read_text()))} == {}


def test_words_are_found_in_identifiers_only() -> None:
    source = 'class HotSeat:\n    """A law."""\n    def f(self): self._laws = "hunt", flaws, other.temper  # stirred\n'
    assert misnamed(source, TERMS) == {"HotSeat": "runner", "_laws": "invariant"}


@pytest.mark.parametrize("terms, folders", [(TERMS, ("",)), (CORE_TERMS, CORE)], ids=["package", "core"])
def test_identifiers_use_the_terms_of_the_glossary(terms: dict[str, str], folders: tuple[str, ...]) -> None:
    paths = [path for path in MODULES.values() if any(path.is_relative_to(ROOT / folder) for folder in folders)]
    assert paths
    assert {str(path): found for path in paths if (found := misnamed(path.read_text(), terms))} == {}
