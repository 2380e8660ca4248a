"""`bkctl get`: one key out of a backup."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated

import typer

from bkctl.commands.framework.declare import option, parse_ts
from bkctl.commands.options.encryption import Encryption
from bkctl.commands.options.key_range import check_no_keyspace, id_of_keyspace
from bkctl.commands.options.output import Output
from bkctl.commands.options.repository import Backups
from bkctl.commands.parsing.keys import KeyFormat, is_named, parse_key
from bkctl.commands.runtime.skipped_backups import warn_of_skipped
from bkctl.errors import UsageError
from bkctl.regions.keyspace import keyspace_window
from bkctl.tidb.tablecodec import table_of
from bkctl.ui.terminal import log, redaction
from bkctl.ui.terminal import table_names as naming
from bkctl.ui.terminal.keys import describe_key
from bkctl.ui.terminal.output import Page, print_json

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from bkctl.repository.read.chain_reader import Answer, ChainReader
    from bkctl.repository.read.row_decoder import Entry

HELP = """\
The key as it was at the backup's end, an incremental one being read with all it builds on. Which
backup: its name, latest (the default), or --at TS for the newest that ends there or before. Only
the blocks are read that the key is in, and their checksums verified.

KEY is hexadecimal, or one of TiDB's as bkctl shows them: t100_r625 is row 625 of table 100, and so
is shop.orders_r625 if that was its name then. For others see --key-format. A raw key of API V2
begins with 72 and the three bytes of its keyspace. A table's row is shown by its columns;
--value-only writes what is stored.

What is not found was deleted (an incremental backup says so), had expired, or was not there; of a
key that is not covered no backup of the chain can tell.

\b
Example:
  bkctl get shop.orders_r625 --storage local:///backups
  bkctl get 7A6B6579 20261123T101500.000Z-full --storage gcs://bucket/backups --json
  bkctl get 'a\\x00b' --key-format escaped --storage /backups --value-only > value

\b
Exit codes: 0 found; 1 not found (stderr and --json say how), or failed (--json
prints nothing); 2 no such backup, bad option; 3 not covered; 5 the backup is damaged;
129/130/143 interrupted.
"""
NOT_FOUND, NOT_COVERED = 1, 3

Key = Annotated[str, typer.Argument(metavar="KEY", help="The raw user key.")]


class BackupChoice(Backups, frozen=True):
    """The repository"""

    at: Annotated[
        int | None,
        option("--at", metavar="TS", parser=parse_ts, help="The newest backup up to this time."),
    ] = None


Backup = Annotated[
    str | None, typer.Argument(metavar="[NAME]", help="The backup; default: latest.")
]
FormatOfKey = Annotated[
    KeyFormat,
    option("--key-format", help="How the key is written; escaped is like a\\x00b."),
]
Keyspace = Annotated[
    str | None,
    option("--keyspace", metavar="ID", help="API V2: KEY is one of this keyspace."),
]
ValueOnly = Annotated[
    bool, option("--value-only", help="Write the value's bytes to stdout, nothing else.")
]


def get(
    *,
    key: Key,
    backup: Backup = None,
    backups: BackupChoice,
    key_format: FormatOfKey = KeyFormat.HEX,
    keyspace: Keyspace = None,
    value_only: ValueOnly = False,
    encryption: Encryption,
    output: Output,
) -> None:
    """Read a key and say what is known of it."""
    from bkctl.repository.read.chain_reader import KeyState, open_chain
    from bkctl.ui.reports import key_values as answers

    if output.json and value_only:
        raise UsageError("--json and --value-only exclude each other")
    check_choice(backup, backups.at)
    raw_key = b""
    if has_name := is_named(key, key_format):
        check_no_keyspace(keyspace)
    elif not (raw_key := parse_key(key, key_format)):
        raise UsageError("KEY is empty; no key is")
    cipher = encryption.cipher()
    with backups.open(cipher) as storage:
        reader = open_chain(storage, backup, backups.at, store_id=backups.store_id, cipher=cipher)
        warn(reader)
        if has_name:
            raw_key = reader.named_keys(key).key(key.strip())
        if keyspace is not None:
            is_raw = reader.newest[1].is_raw_kv
            raw_key = keyspace_window(
                id_of_keyspace(keyspace, of_backup=True), raw_key, b"", is_raw=is_raw
            )[0]
        answer = reader.get(raw_key)
        is_found = answer.state is KeyState.FOUND
        if is_found and value_only:
            sys.stdout.buffer.write(answer.value or b"")
            return
        entry = next(with_rows(reader, [answer]))
    if output.json:
        print_json(answers.answer_document(entry, reader.end_ts))
    elif is_found:
        answers.print_answer(Page.of_stdout(), entry)
    if not is_found:
        missing = answers.missing_line(answer, reader.backups, reader.end_ts)
        log.info(answer.state.value, missing)
        raise typer.Exit(NOT_COVERED if answer.state is KeyState.NOT_COVERED else NOT_FOUND)


def check_choice(backup: str | None, at: int | None) -> None:
    """Raise UsageError where a backup is chosen in two ways, or nothing of it may be shown."""
    if backup is not None and at is not None:
        raise UsageError("NAME and --at exclude each other; give one of them")
    if redaction.is_on():
        raise UsageError("--redact would hide the keys that are to be shown: leave it out here")


def warn(reader: ChainReader) -> None:
    """Say which backups were passed over."""
    warn_of_skipped(reader.passed_over, reader.warnings)


def with_rows(reader: ChainReader, found: Iterable[Answer]) -> Iterator[Entry]:
    """Answers with the rows that they are; tables are called by their names from then on.

    Says of each table once why its rows are not shown.
    """
    from bkctl.repository.read.row_decoder import RowReader

    naming.use(reader.found_tables.names)
    told = set()
    for entry in RowReader(reader).read(found):
        reason = table_of(entry.answer.key), entry.why_not
        if entry.why_not and reason not in told:
            told.add(reason)
            key = describe_key(entry.answer.key)
            log.info("no_row", f"{key} is shown as it is stored: {entry.why_not}")
        yield entry
