"""Read the accounts of a backup chain or of stores.

The workers send the rows of the privilege tables to the command, so no hash reaches a file.

A lost grant only takes a privilege away. But a lost row of mysql.global_priv takes away a REQUIRE,
and an outdated row can lack a lock or have a revoked privilege, so an account that either may
concern is locked.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.errors import (
    Advice,
    CancelledError,
    DamagedBackupError,
    KeyIsLockedError,
    NoSuchTableError,
    RangesFailedError,
    UsageError,
)
from bkctl.export.model.request import ExportRequest
from bkctl.export.model.tables import ExportedTable
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.entries.entry_values import merge_values
from bkctl.mvcc.format.raw_keys import decode_raw_keys
from bkctl.regions.check import NOT_LEADER
from bkctl.source.consumer import Consumer, PendingFile, RangeOutput, RangeScan, RangeSummary
from bkctl.source.model.output import ScanOutput
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.tidb.accounts.from_rows import GLOBAL_PRIV, TABLES, USER, Row, accounts_in, name_in
from bkctl.tidb.accounts.model import inexact, with_roles
from bkctl.tidb.accounts.patterns import AccountPatterns
from bkctl.tidb.accounts.selection import Selection, select_accounts
from bkctl.tidb.row.decode import DamagedRowError, text_in_row
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import RECORD_SIZE, TablePart
from bkctl.tidb.values.table_decoder import shown_rows
from bkctl.user_data import private_key
from bkctl.verdict.decision import Verdict, way_out
from bkctl.verdict.kinds import Flag, Kind, Level
from bkctl.verdict.notice import Notice

if TYPE_CHECKING:
    from bkctl.export.sources.source import Contents
    from bkctl.mvcc.entries.entry_batch import EntryBatch
    from bkctl.mvcc.scan.default_cf_values import LongValues
    from bkctl.repository.read.chain_reader import ChainReader
    from bkctl.source.model.context import RunContext
    from bkctl.source.results import RunResult
    from bkctl.tidb.schema.meta_reader import TableInfo

ACCOUNT_TABLES = tuple(f"mysql.{each}" for each in TABLES)
NOWHERE = StorageSpec("noop")

type _Pairs = list[tuple[bytes, bytes]]


class _Collector(Consumer, frozen=True):
    def begin_range(self, scan: RangeScan) -> RangeOutput:
        return _CollectedPairs()


class _CollectedPairs(RangeSummary):
    room = 16 << 20

    def __init__(self) -> None:
        self._pairs: _Pairs = []
        self.total_kvs = self.total_bytes = 0

    def write(self, batch: EntryBatch, long_values: LongValues) -> None:
        for segment in batch.segments:
            for entries, values in long_values.of(segment):
                keys, rows = decode_raw_keys(entries.keys), merge_values(entries, values)
                self._pairs += zip(keys.tolist(), rows.tolist(), strict=True)
                self.total_kvs += len(keys)
                self.total_bytes += int(keys.lengths.sum() + rows.lengths.sum())

    def summary(self) -> bytes:
        return msgspec.msgpack.encode(self._pairs)

    def finish(self) -> list[PendingFile]:
        return []

    def abandon(self) -> None:
        self._pairs.clear()

    discard = abandon


def for_accounts(request: ExportRequest, patterns: AccountPatterns) -> ExportRequest:
    """Return the request that opens the privilege tables. `read_accounts` judges their gaps."""
    tables = TableFilter.parse(ACCOUNT_TABLES)
    return replace(request, tables=tables, accounts=patterns.texts, allow_gaps=True)


@contextlib.contextmanager
def needing_accounts() -> Iterator[None]:
    """Explain it if the source that is opened in the block has none of the privilege tables."""
    try:
        yield
    except NoSuchTableError:
        raise _no_accounts() from None


def _no_accounts() -> UsageError:
    return UsageError(
        "--accounts: the source has no accounts, because it lacks the rows of mysql.user. Select "
        "a backup without a filter or with --filter 'mysql.*', or one of br backup full"
    )


def has_account(chain: ChainReader, users: TableInfo, patterns: AccountPatterns) -> bool:
    """Return whether `patterns` select a row of a backup's table mysql.user."""
    rows, ids = TablePart(users.id), {e: users.column_id(e) for e in ("user", "host")}
    return any(
        patterns.takes(name_in({name: text_in_row(row, id) for name, id in ids.items()}))
        for _, row in chain.pairs(rows.prefix, rows.end)
    )


def read_accounts(
    contents: Contents,
    patterns: AccountPatterns,
    context: RunContext,
    verdict: Verdict,
    *,
    skips_damaged: bool,
) -> Selection:
    """Read and select the accounts of a source, and pass what they lack through the `verdict`."""
    tables = {each.name.lower(): each for each in contents.tables.tables}
    for each in tables.values():
        if each.refusal:
            raise UsageError(f"--accounts: cannot read {each.shown_name}: {each.refusal}")
    gaps = KeySet.of(keys for each in contents.gaps for keys in each.keys.ranges)
    if USER not in tables or (contents.backups and not _keys(tables[USER]) - gaps):
        raise _no_accounts()
    absent = [_absent(contents, name) for name in TABLES if name not in tables]
    verdict.admit([*contents.gaps, *absent])
    problems: list[str] = []
    groups = contents.resource_groups(problems)
    result = _scan(contents, context)
    pairs = {
        key: value
        for each in result.contents
        for key, value in msgspec.msgpack.decode(each.digest, type=_Pairs)
    }
    corrupt: dict[bytes, str] = {}
    rows = {name: _decode(each, pairs, corrupt) for name, each in tables.items()}
    if corrupt and not skips_damaged:
        error = DamagedBackupError if contents.backups else RangesFailedError
        raise error(next(iter(corrupt.values()))).advising(way_out(Flag.SKIP_DAMAGED))
    source = contents.source
    lost = gaps | KeySet.of(each.keys for each in (*source.lost, *source.omitted, *result.lost))
    lost |= KeySet.of(KeyRange(key, key + b"\0") for key in corrupt)
    unsure = KeySet.of(each.keys for each in (*source.uncertain, *result.uncertain))
    unsure |= contents.older_keys | _concerned(verdict, Level.WRONG)
    losses = [*contents.lost, *contents.doubted, *corrupt.values(), contents.schemas.loss]
    verdict.admit(inexact("accounts may be missing or wrong", each) for each in losses if each)

    accounts = accounts_in({name: own.values() for name, own in rows.items()})
    doubted = {
        name_in(row, "to_" * (name == "role_edges"))
        for name, own in rows.items()
        for key, row in own.items()
        if key in unsure
    }
    if doubted:  # A role's privileges are also those of its users.
        doubted = {name for name in accounts if doubted & with_roles([name], accounts)}
    if GLOBAL_PRIV not in tables or _keys(tables[GLOBAL_PRIV]) & (lost | unsure):
        doubted |= accounts.keys() - set(map(name_in, rows.get(GLOBAL_PRIV, {}).values()))
    for name in doubted & accounts.keys():
        doubt = "its password, lock, REQUIRE or privileges may be lost or outdated"
        accounts[name] = replace(accounts[name], doubt=doubt)
    selection = select_accounts(accounts, groups, patterns)
    verdict.admit(selection.notices)
    for message in (*contents.schemas.notes, *contents.notes, *problems):
        context.notify(message)
    doubtful = lost | unsure | _concerned(verdict, Level.SUSPECTED)
    return replace(selection, is_damaged=bool(absent or contents.tables.keys & doubtful))


def _absent(contents: Contents, table: str) -> Notice:
    what = f"the rows of mysql.{table}"
    if contents.backups:
        return Notice(
            Kind.NOT_IN_BACKUP, {"what": f"{what} are not", "backup": contents.backups[-1]}
        )
    return Notice(Kind.NOT_IN_STORES, {"what": what, "reason": "the table has no definition"})


def _concerned(verdict: Verdict, level: Level) -> KeySet:
    """Return the keys that were admitted at `level` although their rows may be wrong.

    Missing keys do not count, and neither does a suspicion that the user has overruled.
    """
    return KeySet.of(
        keys
        for each in verdict.notices
        if each.level is level
        and each.kind not in (Kind.NOT_IN_BACKUP, Kind.NOT_IN_STORES)
        and (level is Level.WRONG or not verdict.allows(each.kind.value.way_out))
        for keys in each.keys.ranges
    )


def _keys(table: ExportedTable) -> KeySet:
    return KeySet.of(KeyRange(each.prefix, each.end) for each in map(TablePart, table.ids))


def _scan(contents: Contents, context: RunContext) -> RunResult:
    """Scan the privilege tables, or raise the error of a range that fails."""
    with open_storage(NOWHERE) as storage:
        output = ScanOutput(storage, NOWHERE, "accounts", consumer=_Collector())
        result = contents.run(output, [], context)
    if result.cancelled:
        raise CancelledError(0, "no account was written")
    for failure in result.failures:
        message = f"cannot read the accounts: {failure.message}"
        if failure.kind == KeyIsLockedError.kind:
            raise KeyIsLockedError(message).advising(way_out(Flag.SKIP_DAMAGED))
        if failure.is_damage:
            error = DamagedBackupError if contents.backups else RangesFailedError
            raise error(message).advising(way_out(Flag.SKIP_DAMAGED))
        if failure.kind == NOT_LEADER:
            advice = Advice("To get the readable data", {"allow_minority": True})
            raise RangesFailedError(message).advising(advice)
        raise (failure.host_error or RangesFailedError)(message)
    return result


def _decode(
    table: ExportedTable, pairs: Mapping[bytes, bytes], corrupt: dict[bytes, str]
) -> dict[bytes, Row]:
    """Return a table's rows by their keys, and add a message to `corrupt` for each that is."""
    prefixes = tuple(TablePart(each).prefix for each in table.ids)
    keys = [each for each in pairs if each.startswith(prefixes)]
    while keys:
        handles = ByteStrings.of([each[RECORD_SIZE:] for each in keys])
        try:
            rows = list(shown_rows(table.model, handles, ByteStrings.of([pairs[e] for e in keys])))
        except DamagedRowError as e:
            # The error's text can quote the row.
            key = keys.pop(e.row)
            corrupt[key] = f"table {table.shown_name}: the row {private_key(key)} is corrupt"
            continue
        return {
            key: {name.lower(): value for name, value in row.items()}
            for key, row in zip(keys, rows, strict=True)
        }
    return {}
