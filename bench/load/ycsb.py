"""The keys of YCSB's `zipfian` distribution, which is not a Zipf distribution over the records.

YCSB draws among ten billion items, and hashes the item onto the records. So the hottest record has 3.8 % of the
commands, however many records there are. Zipf over 10,000 records would give it 10 %, and six times the conflicts.
"""

from typing import Final

EXPONENT: Final = 0.99
_ITEMS: Final = 10**10
_ZETA: Final = 26.46902820178302
"""The sum of the weights of all items. The k-th weighs 1/k to the power of `EXPONENT`."""
_ZETA_2: Final = 1 + 2**-EXPONENT
_ETA: Final = (1 - (2 / _ITEMS) ** (1 - EXPONENT)) / (1 - _ZETA_2 / _ZETA)

_FNV_BASIS: Final = 0xCBF29CE484222325
_FNV_PRIME: Final = 0x100000001B3


def record(uniform: float, records: int) -> int:
    """Return the number of a record, for a random number from 0 to 1."""
    hashed = _FNV_BASIS
    for byte in _item(uniform).to_bytes(8, "little"):
        hashed = (hashed ^ byte) * _FNV_PRIME % 2**64
    return min(hashed, 2**64 - hashed) % records  # YCSB takes the magnitude of a signed hash


def _item(uniform: float) -> int:
    """Invert the distribution as in Gray et al., "Quickly Generating Billion-Record Synthetic Databases" (1994)."""
    if uniform * _ZETA < _ZETA_2:
        return int(uniform * _ZETA >= 1)
    return int(_ITEMS * (1 - _ETA * (1 - uniform)) ** (1 / (1 - EXPONENT)))
