"""Defines the marks by which a restore tells later commands that earlier history is missing.

    hash bkctl:Restored   <timestamp>:<start key>:<end key>    no value
    hash bkctl:Restored   unfinished                           1, while a cluster is being loaded
    hash bkctl:Loaded     <timestamp>                          LoadedTables, JSON
    hash bkctl:Uncached   <table ID>                           the ID, while --replace has CACHE off

A backup has only the last version of each key, so a restored UPDATE looks like an INSERT. The marks
are in the data, because stopped stores have no PD. TiDB and br ignore a hash that they do not know.

The first kind is only a rollback record, or a RawKV delete. No client sees it, and GC removes it
when the safe point is past the restore. Raising PD's safe point instead would fail TiDB's GC rounds
until its own safe point has caught up, and would let GC remove deletes while a chain is loaded.
The second kind is an ordinary key, because a half-restored cluster stays incomplete after GC.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

import msgspec
from msgspec import Struct

from bkctl.codec.tso import format_ts
from bkctl.errors import UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.tidb.tablecodec import field_of, hash_range

_RESTORED, _LOADED, _UNCACHED = b"bkctl:Restored", b"bkctl:Loaded", b"bkctl:Uncached"
LOADED_TABLES, UNCACHED_TABLES = hash_range(_LOADED), hash_range(_UNCACHED)
_LAST_RAW_KEYSPACE = b"r\xff\xff\xff"
_BOUND_BYTES = 256
_FIELD = re.compile(rb"(\d{1,19}):((?:[0-9a-f]{2})*):((?:[0-9a-f]{2})*)")


def mark_range(*, is_raw: bool = False) -> KeyRange:
    """Return the range of raw user keys that has every `RestoreMark`."""
    return KeyRange(*(_LAST_RAW_KEYSPACE * is_raw + key for key in hash_range(_RESTORED)))


def unfinished_mark(*, is_raw_v2: bool) -> KeyRange:
    """Return the range of the key that exists until a whole cluster's restore has loaded all."""
    key = _LAST_RAW_KEYSPACE * is_raw_v2 + hash_range(_RESTORED, b"unfinished")[0]
    return KeyRange(key, key + b"\0")


def uncached_mark(table_id: int) -> bytes:
    """Return the raw user key that exists while a table lacks its CACHE option for a swap."""
    return hash_range(_UNCACHED, b"%d" % table_id)[0]


class RestoreMark(Struct, frozen=True):
    """States that `keys` were restored as of `ts`, with their original commit timestamps."""

    ts: int
    keys: KeyRange

    def key(self, *, is_raw: bool) -> bytes:
        """Return the mark's raw user key. Long bounds are widened, because keys have a limit."""
        start, end = self.keys.start_key[:_BOUND_BYTES], self.keys.end_key
        field = f"{self.ts}:{start.hex()}:{end.hex() if len(end) <= _BOUND_BYTES else ''}"
        return _LAST_RAW_KEYSPACE * is_raw + hash_range(_RESTORED, field.encode())[0]


def parse_marks(raw_keys: Iterable[bytes]) -> Iterator[RestoreMark]:
    """Yield the marks that these keys of `mark_range` stand for."""
    for key in raw_keys:
        if found := _FIELD.fullmatch(field_of(key.removeprefix(_LAST_RAW_KEYSPACE), _RESTORED)):
            bounds = (bytes.fromhex(each.decode()) for each in found.groups()[1:])
            yield RestoreMark(int(found[1]), KeyRange(*bounds))


def check_after_restores(marks: Iterable[RestoreMark], keys: KeySet, ts: int) -> None:
    """Raise UsageError if a restore has left `keys` without their state as of `ts`."""
    first = max((each.ts for each in marks if keys.meets(each.keys)), default=0)
    if ts < first:
        raise UsageError(
            f"cannot read the state as of {format_ts(ts)}: the data was restored from a backup as "
            f"of {first} ({format_ts(first)}), and has no earlier history. Specify that time or a "
            "later one, or read the original cluster's backups with --storage"
        )


class LoadedTables(Struct, frozen=True, omit_defaults=True):
    """States that `restore --tidb` fills the new tables `ids` with their rows as of `backup_ts`.

    If it `is_finished`, it wrote all rows before `ts`. The record stays, so that the difference
    between two backups shows it too.

    `refreshed_cluster` is the cluster's ID if a later --replace may drop the tables. The record of
    a cluster that was restored from this one's backup therefore allows nothing.
    """

    ts: int
    backup_ts: int
    ids: tuple[int, ...]
    is_finished: bool
    refreshed_cluster: int = 0

    @property
    def pair(self) -> tuple[bytes, bytes]:
        """The record's raw user key and value."""
        return hash_range(_LOADED, b"%d" % self.ts)[0], msgspec.json.encode(self)
