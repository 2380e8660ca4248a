"""`bkctl scan`: reads a key range from a backup."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterator
from functools import cached_property
from typing import TYPE_CHECKING, Annotated

import typer

from bkctl.commands.framework.declare import option
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.selection.key_range import KeysOfKeyspace
from bkctl.commands.options.stored.encryption import Encryption
from bkctl.commands.options.stored.log_backup import LogOptions
from bkctl.commands.query.get import (
    Backup,
    BackupChoiceOptions,
    FlawedData,
    check_choice,
    exit_code,
    open_reader,
    row_reader,
)
from bkctl.commands.runtime.cross_check import cross_check_fields
from bkctl.commands.runtime.verdict import current_gate
from bkctl.tidb.tablecodec import table_of
from bkctl.ui.terminal import log
from bkctl.ui.terminal import table_names as naming
from bkctl.ui.terminal.keys import describe_key, key_text
from bkctl.ui.terminal.output import FormattedRows, OutputRows, Page, print_json_lists
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.keys import KeySet
    from bkctl.repository.read.chain_reader import ChainReader
    from bkctl.repository.read.chain_salvage import ChainSalvage
    from bkctl.repository.read.lost_keys import Loss, TablesByKey
    from bkctl.repository.read.pair_batches import PairBatch
    from bkctl.repository.read.row_decoder import DecodedPairs

HELP = """\
Prints up to --limit keys of [--start-key, --end-key) in order, as of the backup's end. Without
bounds, the range is the entire backup. Select the backup by NAME, with latest (the default), or
with --at TS for the newest backup that ends at or before TS. Only the blocks that contain the keys
are read. With --log, the keys are as of exactly --at TS (docs/point-in-time.md).

Keys are hexadecimal, or TiDB keys as bkctl prints them: --start-key t100 --end-key t101 is table
100, and so is --start-key shop.orders if the table had that name in the backup. shop.orders_r
selects only its rows. Rows are shown as columns. --json prints keys and values in hexadecimal, in
three lists: pairs, not_covered (ranges that no backup in the chain covers) and left (the range that
remains after the limit).

With --skip-damaged, the keys that survive in corrupt files are printed, and the lost key ranges are
reported as warnings and in a fourth list, lost. The files are then read in full.

\b
Example:
  bkctl scan --start-key shop.orders_r --storage local:///backups
  bkctl scan --start-key t100_r --end-key t100_r500 --storage local:///backups
  bkctl scan 20261123T101500.000Z-full --limit 0 --storage gcs://bucket/backups --json

\b
Exit codes: 0 success; 1 failure; 2 no such backup, or invalid option; 3 the
backup does not cover some of the keys; 5 the backup is corrupt; 7 keys were
backed up without a Raft quorum; 8 keys are lost (--skip-damaged) or uncertain,
or a check has found wrong data; 129/130/143 interrupted.
"""

Limit = Annotated[
    int,
    option(
        "--limit", metavar="N", min=0, help="Maximum number of keys to print, or 0 for no limit."
    ),
]
_MAX_SHOWN = 50


def scan(
    *,
    backup: Backup = None,
    backups: BackupChoiceOptions,
    log_backup: LogOptions,
    keys: KeysOfKeyspace,
    limit: Limit = 100,
    flawed: FlawedData,
    encryption: Encryption,
    output: Output,
) -> None:
    """Run `bkctl scan`: print the key-value pairs of a key range in a backup, up to --limit."""
    from bkctl.process.host.heap import keep_memory
    from bkctl.repository.read.chain_reader import BackupChoice

    check_choice(backup, backups.at, log_backup)
    keys.check_in_backup()  # report invalid options before reading the repository
    cipher = encryption.cipher()
    spec = backups.spec(cipher, skips_damaged=flawed.skip_damaged)
    keys = keys.resolved_in(BackupChoice(spec, backup, backups.at, backups.store_id, cipher))
    keep_memory()
    with open_reader(backup, backups, log_backup, cipher, keys.window_among) as (reader, salvage):
        if keys.named:
            start, end = keys.resolve_named_range(reader.named_keys(*keys.named))
        else:
            start, end = keys.window_of(None, None, is_raw=reader.newest[1].is_raw_kv)
        found = _LimitedScan(reader, start, end, limit, salvage, has_names=bool(keys.named))
        if output.json:
            _print_json(found)
        else:
            _print(found)
        reader.admit(current_gate(), spec, found.scanned())
        for each in found.lost[:_MAX_SHOWN]:
            log.warning("lost", f"lost: {found.tables.describe(each)}")
        if (more := len(found.lost) - _MAX_SHOWN) > 0:
            log.warning("lost", f"lost: {more:,} more key ranges, which --json lists")
        for each in (uncertain := found.uncertain())[:_MAX_SHOWN]:
            log.warning("note", found.tables.describe(each, "uncertain keys"))
        if (more := len(uncertain) - _MAX_SHOWN) > 0:
            log.warning("note", f"{more:,} more key ranges are uncertain; see bkctl show --json")
        if missing := found.not_covered():
            found.load_names(missing.ranges[0].start_key, missing.ranges[0].end_key)
            log.warning(
                "not_covered",
                f"no backup in the chain covers keys {missing}, so they are not shown; use "
                "another backup for them",
            )
    if code := exit_code(is_partial=bool(found.lost or uncertain), is_covered=not missing):
        raise typer.Exit(code)


class _LimitedScan:
    """A scan that reads at most `limit` keys from a key range of a backup.

    Afterwards, it can report which part of the range the limit cut off, and which parts were never
    backed up.
    """

    def __init__(
        self,
        reader: ChainReader,
        start: bytes,
        end: bytes,
        limit: int,
        salvage: ChainSalvage | None,
        *,
        has_names: bool,
    ) -> None:
        self._has_names = has_names
        self._reader, self._start, self._end, self._limit = reader, start, end, limit
        self.backups, self.salvage = reader.backups, salvage
        self.next_key: bytes | None = None
        self.lost: list[Loss] = []

    def read(self) -> Iterator[DecodedPairs]:
        """Yield the key-value pairs of the range, up to the limit.

        If more keys follow, `next_key` is set to the first of them.
        """
        return row_reader(self._reader).read(self._batches())

    def _batches(self) -> Iterator[PairBatch]:
        if self.salvage is None:
            batches = self._reader.batches(self._start, self._end)
        else:
            batches = self.salvage.batches(self._start, self._end, self.lost)
        room = self._limit or sys.maxsize
        for batch in batches:
            if len(batch) > room:
                self.next_key = key = batch.keys[room]
                self.lost = [each for each in self.lost if each.keys.start_key < key]
                yield batch.slice(0, room)
                return
            room -= len(batch)
            yield batch

    @cached_property
    def tables(self) -> TablesByKey:
        """A lookup of tables by key range, used to name the tables that have lost keys."""
        from bkctl.repository.read.lost_keys import TablesByKey
        from bkctl.tidb.schema.table_names import TableNames

        is_raw = self._reader.newest[1].is_raw_kv
        return TablesByKey.named(None if is_raw else TableNames.of(self._reader.tables()))

    def load_names(self, *keys: bytes) -> None:
        """Load the table names for the keys in messages, if the user's keys named tables too."""
        for table_id in filter(None, map(table_of, keys if self._has_names else ())):
            self._reader.table(table_id)

    def uncertain(self) -> list[Loss]:
        """Return the scanned key ranges in which a partial backup may have wrong rows."""
        return self._reader.uncertain(self.scanned())

    def scanned(self) -> KeySet:
        """Return the keys up to where the limit has stopped the scan."""
        from bkctl.keys import KeyRange, KeySet

        end = self._end if self.next_key is None else self.next_key
        return KeySet.of([KeyRange(self._start, end)])

    def not_covered(self) -> KeySet:
        """Return the scanned key ranges that no backup of the backup chain includes."""
        from bkctl.keys import KeyRange

        missing = self._reader.not_covered(self._start, self._end)
        return missing.within(KeyRange(self._start, self.next_key or self._end))

    def left(self) -> list[tuple[bytes, bytes]]:
        """Return the key range that remains unread because the scan stopped at --limit.

        The result is a list with one (start, end) tuple, or an empty list if the scan finished.
        """
        return [] if self.next_key is None else [(self.next_key, self._end)]


def _print(found: _LimitedScan) -> None:
    from bkctl.ui.reports.pair_lines import print_lines

    page = Page.of_stdout()
    for each in found.read():
        print_lines(page, each)
    for key, end in found.left():
        found.load_names(key, end)
        again = f"--start-key {_format_key_argument(key)}"
        if end:
            again += f" --end-key {_format_key_argument(end)}"
        log.info(
            "more",
            f"--limit was reached; the next key is {describe_key(key)} (continue with {again})",
        )


def _format_key_argument(raw_key: bytes) -> str:
    """Format a key as a command-line argument, using its table name if that is known."""
    if naming.table_name(table_of(raw_key) or 0) is None:
        return private(raw_key.hex().upper())
    return private(shlex.quote(key_text(raw_key)))


def _print_json(found: _LimitedScan) -> None:
    from bkctl.ui.reports.pair_lines import json_lines

    def lists() -> Iterator[tuple[str, OutputRows | FormattedRows]]:
        yield "pairs", FormattedRows(json_lines(each, found.backups) for each in found.read())
        missing = [(keys.start_key, keys.end_key) for keys in found.not_covered().ranges]
        for name, ranges in (("not_covered", missing), ("left", found.left())):
            rows = [(start.hex().upper(), end.hex().upper()) for start, end in ranges]
            yield name, OutputRows(("start_key", "end_key"), rows)
        if found.salvage is not None:
            lost = [
                (
                    each.keys.start_key.hex().upper(),
                    each.keys.end_key.hex().upper(),
                    found.tables.of(each.keys),
                    each.reason,
                    [rows.to_json_dict() for rows in found.tables.rows(each.keys)],
                )
                for each in (*found.lost, *found.uncertain())
            ]
            columns = ("start_key", "end_key", "tables", "reason", "row_ranges")
            yield "lost", OutputRows(columns, lost)

    print_json_lists(lists(), cross_check_fields())
