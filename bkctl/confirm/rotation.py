"""Choose the pieces that a night compares.

The pieces are ordered by a hash of their first keys, so that each night's are spread over all
tables and stores. A night continues in that order where the night before has stopped.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from hashlib import blake2b

from bkctl.confirm.chain import Piece
from bkctl.keys import KeySet

_TURNS = 1 << 32


def turn_of(name: bytes) -> int:
    """Return a place in the order."""
    return int.from_bytes(blake2b(name, digest_size=4).digest(), "big")


class Rotation:
    """An order of `pieces`: first the `postponed` ones, and then the others after `turn`."""

    def __init__(self, pieces: Iterable[Piece], turn: int, postponed: KeySet) -> None:
        self.turn, self._postponed = turn, postponed
        self.pieces = sorted(
            pieces, key=lambda e: (not self.is_postponed(e), (_turn(e) - turn - 1) % _TURNS)
        )

    def is_postponed(self, piece: Piece) -> bool:
        """Return whether the night before has failed to compare some of the piece's keys."""
        return self._postponed.meets(piece.keys.span)

    def note(self, piece: Piece) -> None:
        """Have the next night continue after this piece."""
        if not self.is_postponed(piece):
            self.turn = _turn(piece)

    def take(self, share: float, *, least: int = 0, catches_up: bool = False) -> Iterator[Piece]:
        """Yield the next pieces, until they have a `share` of all data, and at `least` these bytes.

        With `catches_up`, the postponed pieces come on top of that.
        """
        left = max(least, share * sum(each.weight for each in self.pieces))
        for piece in self.pieces:
            if left <= 0:
                return
            if not (catches_up and self.is_postponed(piece)):
                left -= piece.weight
            self.note(piece)
            yield piece


def _turn(piece: Piece) -> int:
    return turn_of(piece.keys.span.start_key)
