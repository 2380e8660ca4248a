"""Translate the damage in a store that was opened in salvage mode to ranges of raw user keys."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.mvcc.check.lost_keys import raw_keys_between
from bkctl.regions.spans import keys_span
from bkctl.repository.backupmeta.covered_keys import KeyReasons, UncoveredKeys, disjoint_lost_keys
from bkctl.store.datadir.column_families import BLOB_FAMILY
from bkctl.store.datadir.damage import ALL_DATA
from bkctl.store.snapshot.probe_process import ask_reader

if TYPE_CHECKING:
    from bkctl.mvcc.check.lost_values import LostValues
    from bkctl.raft.replayed_store import RaftSource
    from bkctl.source.model.scope import Scope
    from bkctl.store.datadir.damage import UncertainKeys
    from bkctl.store.open_store import Source
    from bkctl.store.snapshot.damaged_files import LostKeys


class StoreDamage(Struct, frozen=True):
    """The damage in one store, as an input for deciding from which store each key is read.

    - `touched`: the keys of which the store may have lost any record.
    - `incomplete`: the readable keys of which it is known to have lost records.
    - `unlogged`: the keys that may lack writes of the WAL.
    - `doubts`: the reasons why keys may be outdated, in the order in which they were found.

    `StoreFindings` describes the other fields.
    """

    lost: tuple[UncoveredKeys, ...]
    uncertain: tuple[UncoveredKeys, ...]
    touched: KeySet
    incomplete: KeySet
    unlogged: KeySet
    repairs: tuple[str, ...]
    faults: tuple[str, ...]
    doubts: tuple[str, ...]

    def prefixed(self, prefix: str) -> StoreDamage:
        """Return the damage with `prefix` at the start of every message."""
        return replace(
            self,
            lost=tuple(replace(e, reason=prefix + e.reason) for e in self.lost),
            uncertain=tuple(replace(e, reason=prefix + e.reason) for e in self.uncertain),
            repairs=tuple(prefix + each for each in self.repairs),
            faults=tuple(prefix + each for each in self.faults),
            doubts=tuple(prefix + each for each in self.doubts),
        )


def find_damage(scope: Scope, source: RaftSource, is_cancelled: Callable[[], bool]) -> StoreDamage:
    """Return the damage in a store; this runs on the store's machine."""
    return StoreDamage(
        disjoint_lost_keys(find_losses(scope, source, is_cancelled), ALL_KEYS),
        disjoint_lost_keys(find_uncertain(scope, source), ALL_KEYS),
        touched_keys(scope, source),
        incomplete_keys(scope, source),
        _unlogged_keys(scope, source),
        tuple(source.damage.repairs),
        (
            *dict.fromkeys(each.why for each in source.lost),
            *(each.trouble for each in source.replica_statuses if each.trouble),
        ),
        tuple(each.why for each in source.damage.uncertain),
    )


def find_uncertain(scope: Scope, source: Source) -> tuple[UncoveredKeys, ...]:
    """Return the key ranges that a store can read, but for which its data may not be current."""
    found = (each for each in source.damage.uncertain if scope.is_raw or not each.is_raw_only)
    return tuple(_as_raw(found, scope))


def _unlogged_keys(scope: Scope, source: Source) -> KeySet:
    found = (each for each in source.damage.uncertain if each.has_lost_writes)
    return KeySet.of(each.keys for each in _as_raw(found, scope))


def incomplete_keys(scope: Scope, source: Source) -> KeySet:
    """Return the key ranges that a damaged store can read, but in which it has lost records."""
    found = (each for each in source.damage.uncertain if each.has_lost_records)
    return KeySet.of(each.keys for each in _as_raw(found, scope))


def touched_keys(scope: Scope, source: Source) -> KeySet:
    """Return the keys of which a store may have lost any record, even an outdated value."""
    return KeySet.of(each.keys for each in _as_raw(source.lost, scope))


def find_losses(
    scope: Scope, source: Source, is_cancelled: Callable[[], bool]
) -> tuple[UncoveredKeys, ...]:
    """Return the raw user key ranges lost to corrupt files; they are unordered and may overlap."""
    records = [
        each for each in source.lost if each.family in scope.families and not each.only_values
    ]
    found = list(_as_raw(records, scope))
    if scope.is_raw and scope.family != BLOB_FAMILY:
        return tuple(found)
    values = [
        each
        for each in source.lost
        if each.family == BLOB_FAMILY and (each.only_values or not scope.is_raw)
    ]
    if values or source.blob_files:
        found += _find_values(scope, source, values, is_cancelled)
    return tuple(found)


def _as_raw(lost: Iterable[LostKeys | UncertainKeys], scope: Scope) -> Iterator[UncoveredKeys]:
    for each in lost:
        keys = raw_keys_between(each.lower, each.upper, has_plain_keys=scope.has_plain_keys)
        if keys is not None:
            yield UncoveredKeys(keys, 0, each.why)


def _find_values(
    scope: Scope,
    source: Source,
    lost: Sequence[LostKeys],
    is_cancelled: Callable[[], bool],
) -> Iterator[UncoveredKeys]:
    """Yield the keys whose values are unreadable because of corrupt default CF files or blob files.

    If the store has Titan blob files, all of them are read.
    """
    from bkctl.mvcc.check.lost_values import LostValues

    # A write record can sort before its value, because its commit_ts is greater than its start_ts.
    is_plain = scope.has_plain_keys
    spans = _data_keys(keys_span(each.keys, is_plain) for each in _as_raw(lost, scope))
    if source.blob_files:
        spans = _data_keys([keys_span(scope.window, is_plain)])
    gone = _data_keys((each.lower, each.upper) for each in lost if not each.only_values)
    asked = LostValues(
        source.db_dir,
        source.path,
        spans,
        gone,
        scope.end_ts,
        scope.is_raw,
        is_plain,
    )
    reasons = KeyReasons(disjoint_lost_keys(tuple(_as_raw(lost, scope)), ALL_KEYS))
    for batch in ask_reader(_finder, asked, source.path, is_cancelled):
        for found in batch:
            causes = reasons.of([found])
            why = causes[0].reason if causes else "the key's value cannot be read"
            yield UncoveredKeys(found, 0, why)


def _finder() -> Callable[[LostValues], Iterator[list[KeyRange]]]:
    from bkctl.mvcc.check.lost_values import find_lost_values

    return find_lost_values


def _data_keys(spans: Iterable[tuple[bytes, bytes]]) -> KeySet:
    """Return the union of ranges of RocksDB keys, clipped to the keys of user data."""
    return KeySet.of(KeyRange(*each) for each in spans) & ALL_DATA
