"""Reads the net difference between two backups as a history with one version per key.

As in the other sources, dropping or truncating a table changes its definition, but deletes no rows.
"""

from __future__ import annotations

import contextlib
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.tso import format_ts
from bkctl.errors import UsageError
from bkctl.history.model import History, KeyHistory, Schemas, Version
from bkctl.history.sources.omissions import Omissions
from bkctl.keys import ALL_KEYS, NO_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.base import recovery_point
from bkctl.pitr.log.schemas import base_records, has_meta_keys
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.catalog.latest import series_key
from bkctl.repository.read.chain_damage import keys_of
from bkctl.repository.read.chain_reader import ChainReader, open_chain
from bkctl.repository.read.chain_salvage import ChainSalvage, salvaging
from bkctl.repository.read.gate import minority_regions
from bkctl.repository.read.lost_keys import advising_skip_damaged
from bkctl.repository.read.value_cursor import ChainValues
from bkctl.storage.base import Storage
from bkctl.tidb.schema.meta_reader import (
    ALL_TABLES,
    DatabaseInfo,
    Document,
    Needed,
    SchemaReader,
    TableInfo,
    to_json,
)
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import META_KEYS
from bkctl.user_data import private
from bkctl.verdict.decision import is_doubt
from bkctl.verdict.kinds import Flag, Kind
from bkctl.verdict.notice import Message, Notice, routine

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


# br stores the values of a table's counters in these fields of its definition.
_COUNTERS = frozenset({"auto_inc_id", "auto_inc_id_extra", "auto_rand_id"})
_AHEAD_BYTES = 4 << 20

_Pairs = Iterator[tuple[bytes, bytes]]
_Differences = Iterator[tuple[bytes, bytes | None, bytes | None]]


@contextlib.contextmanager
def backup_history(
    storage: Storage,
    start_ts: int,
    end_ts: int | None,
    *,
    cipher: Cipher | None = None,
    store_id: int | None = None,
    tables: TableFilter | None = None,
    admit: Callable[[History, ChainReader], None] = lambda history, chain: None,
    omissions: Omissions | None = None,
    work_dir: Path | None = None,
) -> Iterator[History]:
    """Yield the difference between the newest backups at or before `start_ts` and `end_ts`.

    An `end_ts` of None means the newest backup. The result's time range runs from one backup's
    timestamp to the other's. Backups with a table filter qualify if they have all of `tables`.
    Raise UsageError unless there are two such backups of one cluster. `admit` may refuse either.
    """
    old, new = (
        open_chain(storage, at=ts, store_id=store_id, cipher=cipher, tables=tables)
        for ts in (start_ts, end_ts)
    )
    if new.end_ts <= old.end_ts and (name := _incomplete_successor(new, end_ts)):
        new = open_chain(storage, name, cipher=cipher)
    _check_comparable(storage.url, old, new)
    omissions = omissions or Omissions()
    with contextlib.ExitStack() as stack:
        stack.enter_context(advising_skip_damaged(is_set=omissions.skips_damaged))

        def compared(chain: ChainReader) -> _ComparedChain:
            if not omissions.skips_damaged:
                return _ComparedChain(chain, chain)
            salvage = stack.enter_context(salvaging(chain, work_dir))
            with_schemas, lost = salvage.schema_reader()
            omissions.add(lost)
            return _ComparedChain(chain, with_schemas, salvage)

        old_values = stack.enter_context(contextlib.closing(ChainValues(storage, old)))
        history = _NetHistory(compared(old), compared(new), old_values, omissions)
        for chain in old, new:
            admit(history, chain)
        yield history


def _incomplete_successor(chain: ChainReader, end_ts: int | None) -> str | None:
    """Return the newest later backup of the same data, which may lack writes."""
    if chain.catalog is None:
        return None
    own = series_key(chain.catalog.chains.find(chain.backups[-1]))
    later = (
        each.name
        for each in reversed(chain.catalog.chains.oldest_first)
        if each.is_whole
        and series_key(each) == own
        and chain.end_ts < (each.facts.end_ts or 0) <= (end_ts or MAX_TS)
    )
    return next(later, None)


def _check_comparable(url: str, old: ChainReader, new: ChainReader) -> None:
    metas = old.newest[1], new.newest[1]
    if any(meta.is_raw_kv for meta in metas):
        raise UsageError(
            f"{url}: cannot list the changes of RawKV backups, which have no rows; read their "
            "keys with bkctl scan"
        )
    if new.end_ts <= old.end_ts:
        skipped = "".join(f". Note that {each}" for each in filter(is_doubt, new.warnings))
        raise UsageError(
            f"{url}: no backup ends within the time range, so there is nothing to compare with "
            f"{_describe(old)}; specify a wider time range, or a log backup with --log{skipped}"
        )
    if len({meta.cluster_id for meta in metas} - {0}) > 1:
        raise UsageError(
            f"{url}: cannot compare {_describe(old)} with {_describe(new)}: they are backups of "
            "different clusters; specify a repository with the backups of one cluster"
        )


def _describe(chain: ChainReader) -> str:
    return f"backup {chain.backups[-1]} ({format_ts(chain.end_ts)})"


def _completeness(chain: ChainReader) -> list[Message]:
    """Return a note if a chain may lack writes from before its end."""
    point = recovery_point(chain)
    if point >= chain.end_ts or any(minority_regions(chain.chain, ALL_KEYS)):  # The gate warns.
        return []
    if point:
        return [routine(f"{_describe(chain)} surely has all writes up to {format_ts(point)}")]
    return [Notice(Kind.NO_RECOVERY_POINT, {"backup": chain.backups[-1], "ts": chain.end_ts})]


class _ComparedChain:
    """The older or the newer of the two compared backup chains, with its table schemas."""

    def __init__(
        self, chain: ChainReader, with_schemas: ChainReader, salvage: ChainSalvage | None = None
    ) -> None:
        self.chain, self.salvage = chain, salvage
        self.has_meta_keys = has_meta_keys(with_schemas)
        reader = SchemaReader(base_records(with_schemas))
        self.databases, self.tables = reader.databases, list(reader.all_tables())
        self.by_id = {id: table for table in self.tables for id in table.physical_ids}

    @property
    def readable(self) -> ChainReader:
        """The chain, without the damage that has been found in it."""
        return self.salvage.reader() if self.salvage and self.salvage.warnings else self.chain

    def definitions(self) -> dict[bytes, DatabaseInfo | TableInfo]:
        """Return each database and table by its meta key."""
        every: list[DatabaseInfo | TableInfo] = [*self.databases, *self.tables]
        return {each.meta_key: each for each in every}


def _document(definition: DatabaseInfo | TableInfo | None) -> Document | None:
    """Return a table or database definition as a JSON document, without its ID counters."""
    if not isinstance(definition, TableInfo):
        return None if definition is None else definition.document
    # A copy, because a table keeps its parsed definition in memory.
    return {name: v for name, v in replace(definition).document.items() if name not in _COUNTERS}


def _json(document: Document | None) -> bytes | None:
    return None if document is None else to_json(document)


class _NetHistory:
    is_net = True

    def __init__(
        self,
        old: _ComparedChain,
        new: _ComparedChain,
        old_values: ChainValues,
        omissions: Omissions,
    ) -> None:
        self._omissions = omissions
        self._old, self._new, self._old_values = old, new, old_values
        self.start_ts, self.end_ts = old.chain.end_ts, new.chain.end_ts
        self._ahead_keys, self._ahead = NO_KEYS, list[tuple[bytes, bytes | None]]()
        self._dropped = keys_of_ids(old.by_id.keys() - new.by_id.keys())
        # br backs up only selected tables. One that no DDL has touched since is not new.
        self._created = keys_of_ids(
            id
            for id, table in new.by_id.items()
            if id not in old.by_id and (old.has_meta_keys or self._was_altered(table))
        )

    def _was_altered(self, table: TableInfo) -> bool:
        ts = replace(table).document.get("update_timestamp")
        return isinstance(ts, int) and ts > self.start_ts

    @property
    def notes(self) -> Sequence[Message]:
        old, new = self._old, self._new
        notes: list[Message] = [
            routine(
                f"this is the net difference between {_describe(old.chain)} and "
                f"{_describe(new.chain)}; backups do not record transactions or intermediate values"
            )
        ]
        for side in self._sides:
            notes += [*side.chain.warnings, *_completeness(side.chain)]
            notes += side.salvage.warnings if side.salvage else ()
        return list(dict.fromkeys(notes))

    def unobserved(self, physical_id: int) -> str:
        keys = keys_of_ids([physical_id])
        for side, absent in ((self._old, self._created), (self._new, self._dropped)):
            if not side.has_meta_keys and keys & absent:
                return (
                    f"br's {_describe(side.chain)} does not have it, and does not record whether "
                    "it existed then; select other tables with --filter"
                )
        return ""

    def ingested(self, physical_id: int, *, with_copied: bool = False) -> str:
        return ""  # Backups have ingested rows like any others.

    def schemas(self, needed: Needed = ALL_TABLES) -> Schemas:
        return self._old.databases, iter(self._old.tables)

    def pairs_at(self, ts: int, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        return (self._old if ts == self.start_ts else self._new).chain.pairs(start, end)

    def changed(self, start: bytes, end: bytes) -> Iterator[KeyHistory]:
        wanted = KeySet.of([KeyRange(start, end)]) - self._dropped
        is_rebuilt = any(side.databases and not side.has_meta_keys for side in self._sides)
        rebuilt = wanted & META_KEYS if is_rebuilt else KeySet.of([])
        stored = wanted - rebuilt
        stored -= self._unreadable(self._old, stored - self._created)
        stored -= self._unreadable(self._new, stored)
        for keys in sorted((*stored.ranges, *rebuilt.ranges), key=lambda keys: keys.start_key):
            found = self._definitions(keys) if rebuilt.has(keys) else self._differences(keys)
            for key, before, after in found:
                if before != after:
                    yield KeyHistory(key, before, [Version(self.end_ts, 0, after)])

    @property
    def _sides(self) -> tuple[_ComparedChain, _ComparedChain]:
        return self._old, self._new

    def _unreadable(self, side: _ComparedChain, keys: KeySet) -> KeySet:
        """Return those of `keys` that one side lacks or has lost, and record or refuse them."""
        if missing := keys - side.chain.coverage.complete_keys:
            reason = f"not in backup {side.chain.backups[-1]}"
            self._omissions.skip(missing, self._not_covered(side, missing), Flag.ALLOW_GAPS, reason)
        lost = side.salvage.examine(keys - missing) if side.salvage else []
        self._omissions.add([*lost, *side.chain.uncertain(keys)])
        return missing | keys_of(lost)

    def _not_covered(self, side: _ComparedChain, missing: KeySet) -> UsageError:
        tables = (each for one in self._sides for each in one.tables)
        names = (each.full_name for each in tables if missing & keys_of_ids(each.physical_ids))
        name = next(names, None)
        what = f"the keys {missing}" if name is None else f"all rows of the table {private(name)}"
        return UsageError(
            f"{side.chain.newest[0].where} does not have {what}, so the difference is unknown"
        )

    def _definitions(self, keys: KeyRange) -> _Differences:
        old, new = self._old.definitions(), self._new.definitions()
        wanted = KeySet((keys,))
        for key in sorted(old.keys() | new.keys()):
            if key in wanted and old.get(key) != new.get(key):
                before, after = _document(old.get(key)), _document(new.get(key))
                if before != after:
                    yield key, _json(before), _json(after)

    def _differences(self, keys: KeyRange) -> _Differences:
        old, new = self._old.readable, self._new.readable
        shared = len(old.backups)
        is_continued = new.backups[:shared] == old.backups and all(
            one.within(keys) == other.within(keys)
            for one, other in zip(old.coverage.usable, new.coverage.usable[:shared], strict=True)
        )
        if not is_continued or (old, new) != (self._old.chain, self._new.chain):
            yield from _aligned(_pairs(old, keys), _pairs(new, keys))
            return
        # Only the keys in the later incremental backups can differ.
        before = None
        for key, after in self._later_versions(keys, shared):
            if before is None:
                before = old.few_versions(keys) or self._old_values.cursor(keys.end_key)
            yield key, before.get(key), after

    def _later_versions(self, keys: KeyRange, first: int) -> Iterable[tuple[bytes, bytes | None]]:
        """Return the final values of `keys` in the newer chain's backups from position `first` on.

        An incremental backup has many small tables in one file, which is read once for all of them.
        """
        new = self._new.chain
        if not self._ahead_keys.has(keys):
            if (few := new.few_versions(keys, first)) is not None:
                return sorted(few.items())
            wider = new.rest_of_files(keys, first)
            if wider == keys or (few := new.few_versions(wider, first, _AHEAD_BYTES)) is None:
                return new.versions_after(first - 1, keys)
            self._ahead_keys, self._ahead = KeySet((wider,)), sorted(few.items())
        start, stop = (
            bisect_left(self._ahead, each, key=itemgetter(0))
            for each in (keys.start_key, keys.end_key)
        )
        return self._ahead[start:stop]


def _pairs(chain: ChainReader, keys: KeyRange) -> _Pairs:
    if (few := chain.few_versions(keys)) is None:
        return chain.pairs(keys.start_key, keys.end_key)
    return ((key, value) for key, value in sorted(few.items()) if value is not None)


def _aligned(old: _Pairs, new: _Pairs) -> _Differences:
    """Join two sorted key-value streams into (key, old value, new value); None means absent."""
    waiting = next(old, None)
    for key, value in new:
        while waiting is not None and waiting[0] < key:
            yield waiting[0], waiting[1], None
            waiting = next(old, None)
        if waiting is not None and waiting[0] == key:
            yield key, waiting[1], value
            waiting = next(old, None)
        else:
            yield key, None, value
    while waiting is not None:
        yield waiting[0], waiting[1], None
        waiting = next(old, None)
