"""Order the pieces for their checksums.

The order is that of a hash of their first keys, so that each night's pieces are spread over all
tables and stores. A night continues from a cursor, which is after the last piece that was compared.
A changed piece that does not fit into a night is compared in slices. The cursor then stays
before it, by the number of slices that are left.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b

from bkctl.confirm.chain import Piece
from bkctl.keys import KeySet

_TURNS, _SLICES = 1 << 32, 32


def first_cursor(end_ts: int) -> int:
    """Return the cursor of a new chain. It differs from week to week."""
    return _hash(str(end_ts).encode())


def turn_of(keys: KeySet) -> int:
    """Return the cursor that is just after `keys`."""
    return _hash(keys.ranges[0].start_key)


def distance(cursor: int, keys: KeySet) -> int:
    """Return how far after the cursor `keys` have their turn."""
    return (turn_of(keys) - cursor - 1) % _TURNS


def next_pieces(pieces: Iterable[Piece], cursor: int, share: float, least: int = 0) -> list[Piece]:
    """Return the pieces after `cursor` that have a `share` of the data, and `least` bytes."""
    ordered = sorted(pieces, key=lambda each: distance(cursor, each.keys))
    left = max(least, share * sum(each.weight for each in ordered))
    for count, piece in enumerate(ordered):
        if left <= 0:
            return ordered[:count]
        left -= piece.weight
    return ordered


def next_slices(piece: Piece, cursor: int, weight: float) -> tuple[float, float, int]:
    """Return the fractions between which a piece has its next `weight`, and the cursor after it."""
    left = min(_SLICES, distance(cursor, piece.keys) + 1)
    later = max(0, left - max(1, int(_SLICES * weight / piece.weight)))
    return 1 - left / _SLICES, 1 - later / _SLICES, (turn_of(piece.keys) - later) % _TURNS


def _hash(name: bytes) -> int:
    return int.from_bytes(blake2b(name, digest_size=4).digest(), "big")
