"""Choose the keys at which the runs of a sample start.

Half of a night's places are keys that it has changed. The others ignore its changes, because only
they can find a change that was missed entirely. The backup's files cannot lead to data that they
lack, so many places come from PD's Regions.
"""

from __future__ import annotations

import random
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from functools import cache

from msgspec import Struct

from bkctl.confirm.chain import DraftChain, Piece
from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.read.chain_excerpt import ExcerptLayer
from bkctl.storage.base import read_many

PLACES, FEW_PLACES, _LEAST_PLACES = 400, 24, 8
# A run reads a file of each backup that has changed its piece, and a sample at most this many.
_MOST_READS, _PROBES = 1200, 4
# The shares of the places that ignore the night's changes.
_BY_BYTES, _BY_PAIRS, _OF_REGIONS, _WITHOUT_FILE, _AT_BOUNDS = 0.25, 0.25, 0.3, 0.1, 0.05
_LAST = 1 - 1e-9


class FilePlaces(Struct, frozen=True):
    """Places in a write CF file of a backup, as fractions of the file."""

    backup: ExcerptLayer
    file: BackupFile
    fractions: list[float]


class Places:
    """Draws places in the `pieces` of a chain, which are in key order."""

    def __init__(self, chain: DraftChain, pieces: Sequence[Piece], rng: random.Random) -> None:
        self._chain, self._pieces, self._rng = chain, pieces, rng
        self._starts = [each.keys.ranges[0].start_key for each in pieces]
        self.layers = cache(lambda piece: chain.layers(piece.keys))

    def affordable(self, wanted: int) -> int:
        """Return the `wanted` number of places, or fewer if many backups share the same pieces."""
        weights = [each.weight for each in self._pieces]
        probes = random.Random(0).choices(self._pieces, weights, k=_PROBES)
        reads = sum(1 for piece in probes for each in self.layers(piece) if each.files)
        return min(wanted, max(_LEAST_PLACES, _MOST_READS * _PROBES // max(1, reads)))

    def piece_from(self, key: bytes) -> Piece:
        """Return the piece that has `key`, or else the next or the last one."""
        number = max(0, bisect_right(self._starts, key) - 1)
        is_before = self._pieces[number].keys.ranges[-1].end_key <= key
        return self._pieces[min(number + is_before, len(self._pieces) - 1)]

    def among_changes(self, keys: KeySet, count: int) -> list[FilePlaces]:
        """Return places in the draft's own files of `keys`."""
        return _by_file(self._in_files([self._chain.new_layer(keys)], count))

    def in_files(self, count: int) -> list[FilePlaces]:
        """Return those of `count` places that are inside files, or at their ends."""
        pieces, draw = self._pieces, self._rng.choices
        inside = [
            *draw(pieces, [each.weight for each in pieces], k=round(_BY_BYTES * count)),
            *draw(pieces, [each.kvs + 1e-9 for each in pieces], k=round(_BY_PAIRS * count)),
        ]
        at_end = draw(pieces, k=round(_AT_BOUNDS * count))
        read_many(self.layers, {*inside, *at_end})
        places = [e for piece in inside for e in self._in_files(self.layers(piece), 1)]
        for piece in at_end:
            places += ((*each[:2], _LAST) for each in self._in_files(self.layers(piece), 1))
        return _by_file(places)

    def at_starts(self, regions: Iterable[KeyRange], count: int) -> list[bytes]:
        """Return the other places, which are the first keys of some `regions` and pieces."""
        starts, without_file = [], []
        for region in regions:
            end = bisect_left(self._starts, region.end_key) if region.end_key else len(self._starts)
            starts.append(region.start_key)
            if self._pieces[max(0, end - 1)].files_end <= region.start_key:
                without_file.append(region.start_key)
        shares = (starts, _OF_REGIONS), (without_file, _WITHOUT_FILE), (self._starts, _AT_BOUNDS)
        return [
            key
            for keys, share in shares
            for key in self._rng.sample(keys, min(len(keys), round(share * count)))
        ]

    def _in_files(
        self, layers: Iterable[ExcerptLayer], count: int
    ) -> list[tuple[ExcerptLayer, BackupFile, float]]:
        """Draw places in the files of `layers`, each of which counts by its number of pairs."""
        files, weights = [], []
        for layer in layers:
            long = {each.start_key: each.total_kvs for each in layer.files if each.cf != "write"}
            for file in (each for each in layer.files if each.cf == "write"):
                files.append((layer, file))
                # The totals leave out deletes, each of which takes a few bytes.
                weights.append(max(file.total_kvs + long.get(file.start_key, 0), file.size >> 6, 1))
        drawn = self._rng.choices(files, weights, k=count) if files else []
        return [(layer, file, self._rng.random()) for layer, file in drawn]


def _by_file(places: Iterable[tuple[ExcerptLayer, BackupFile, float]]) -> list[FilePlaces]:
    found: dict[tuple[str, str], FilePlaces] = {}
    for layer, file, fraction in places:
        found.setdefault((layer.name, file.name), FilePlaces(layer, file, [])).fractions.append(
            fraction
        )
    return list(found.values())
