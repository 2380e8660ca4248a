"""Computes the table properties that TiKV writes to SST files: a size index and MVCC statistics.

TiKV uses them to estimate Region sizes, to choose split keys, and to find data for GC. Numbers are
8 bytes, big-endian:

    tikv.range_index   (key length, key, size so far, records so far)...: the first record, one
                       every 4 MiB or 40,960 records, and the last
    tikv.min_ts, ...   write CF only: one number each

Source: TiKV's components/engine_rocks/src/properties.rs, mvcc_properties.rs.
"""

from __future__ import annotations

import numpy as np

from bkctl.codec.strings import I64, U64, ByteStrings, Mask
from bkctl.mvcc.format.keys import MAX_TS, TS_SIZE
from bkctl.mvcc.format.write import DELETE, PUT

_SIZE_STEP = 4 << 20
_RECORDS_STEP = 40 << 10


class RangePropertiesCollector:
    """Builds the SST table property `tikv.range_index`, which TiKV uses to estimate range sizes.

    The property lists sampled keys, each with the size and number of the records up to that key.
    """

    def __init__(self) -> None:
        self._size = self._records = 0
        self._noted_size = self._noted_records = 0
        self._last_key = b""
        self._index = bytearray()

    def add(self, keys: ByteStrings, values: ByteStrings) -> None:
        """Sample the SST file's next records for the size index; pass at least one record."""
        sizes = self._size + np.cumsum(keys.lengths + values.lengths)
        row = 0 if not self._last_key else self._next_row(sizes)
        while row < len(keys):
            self._note(keys[row], int(sizes[row]), self._records + row + 1)
            row = self._next_row(sizes)
        self._size, self._records = int(sizes[-1]), self._records + len(keys)
        self._last_key = keys[len(keys) - 1]

    def properties(self) -> dict[str, bytes]:
        """Return the SST table property `tikv.range_index`, once all records have been added."""
        if self._records > self._noted_records:
            self._note(self._last_key, self._size, self._records)
        return {"tikv.range_index": bytes(self._index)}

    def _next_row(self, sizes: I64) -> int:
        """Return the position in the batch of the next record to list in `tikv.range_index`.

        A record is listed whenever enough bytes or enough records have passed since the last listed
        one. `sizes` is the running total of bytes at each record of the batch.
        """
        by_size = int(np.searchsorted(sizes, self._noted_size + _SIZE_STEP))
        return min(by_size, self._noted_records + _RECORDS_STEP - self._records - 1)

    def _note(self, key: bytes, size: int, records: int) -> None:
        self._index += _number(len(key)) + key + _number(size) + _number(records)
        self._noted_size, self._noted_records = size, records


class MvccPropertiesCollector:
    """A collector of the MVCC statistics of a write CF file."""

    def __init__(self) -> None:
        self._last_key: bytes | None = None
        self._last_key_versions = 0
        self._counts = dict.fromkeys(("rows", "puts", "deletes", "versions"), 0)
        self._max_row_versions = 0
        self._spans = dict.fromkeys(("", "stale_version_", "delete_"), (MAX_TS, 0))

    def add(self, keys: ByteStrings, values: ByteStrings) -> None:
        """Add the SST file's next write records (at least one) to the MVCC statistics."""
        timestamps = ~keys.last(TS_SIZE).view(">u8").astype(np.uint64).ravel()
        kinds = values.data[values.starts]
        is_delete = kinds == DELETE
        is_new = keys.trimmed(0, TS_SIZE).differs_from_previous(self._last_key)
        self._count_rows(is_new)
        self._counts["versions"] += len(keys)
        self._counts["puts"] += int(np.count_nonzero(kinds == PUT))
        self._counts["deletes"] += int(np.count_nonzero(is_delete))
        self._widen("", timestamps)
        self._widen("stale_version_", timestamps[~is_new])
        self._widen("delete_", timestamps[is_delete])
        self._last_key = keys[len(keys) - 1][:-TS_SIZE]

    def properties(self) -> dict[str, bytes]:
        """Return the MVCC statistics as SST table properties, once all records have been added."""
        noted = {
            **{f"tikv.num_{name}": count for name, count in self._counts.items()},
            "tikv.max_row_versions": self._max_row_versions,
            "tikv.min_ts": self._spans[""][0],
            "tikv.max_ts": self._spans[""][1],
        }
        for name in ("stale_version_", "delete_"):
            noted[f"tikv.oldest_{name}ts"], noted[f"tikv.newest_{name}ts"] = self._spans[name]
        return {name: _number(value) for name, value in noted.items()}

    def _count_rows(self, is_new: Mask) -> None:
        """Update the number of user keys and the maximum number of versions per key from one batch.

        `is_new` marks each record that is the first version of its user key.
        """
        firsts = np.flatnonzero(is_new)
        self._counts["rows"] += len(firsts)
        before = int(firsts[0]) if len(firsts) else len(is_new)
        versions = np.append(self._last_key_versions + before, np.diff(firsts, append=len(is_new)))
        self._max_row_versions = max(self._max_row_versions, int(versions.max()))
        self._last_key_versions = int(versions[-1])

    def _widen(self, name: str, timestamps: U64) -> None:
        if len(timestamps):
            oldest, newest = self._spans[name]
            self._spans[name] = (
                min(oldest, int(timestamps.min())),
                max(newest, int(timestamps.max())),
            )


def _number(value: int) -> bytes:
    return value.to_bytes(8, "big")
