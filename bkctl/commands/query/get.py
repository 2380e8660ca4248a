"""`bkctl get`: reads one key from a backup."""

from __future__ import annotations

import sys
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from bkctl.commands.framework.declare import only_if_given, option, parse_point
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.options.overrule import OverruleFindings
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.selection.key_range import check_no_keyspace, recorded_keyspace_id
from bkctl.commands.options.stored.encryption import Encryption
from bkctl.commands.options.stored.log_backup import LogOptions
from bkctl.commands.options.stored.repository import Backups
from bkctl.commands.parsing.keys import KeyFormat, is_named, parse_key
from bkctl.commands.runtime.cross_check import cross_check_fields, log_cross_check
from bkctl.commands.runtime.point_in_time import replayed
from bkctl.commands.runtime.skipped_backups import warn_of_skipped
from bkctl.commands.runtime.verdict import current_gate, current_verdict
from bkctl.errors import UsageError
from bkctl.regions.keyspace import keyspace_key_range
from bkctl.tidb.tablecodec import table_of
from bkctl.ui.terminal import log, redaction
from bkctl.ui.terminal import table_names as naming
from bkctl.ui.terminal.keys import describe_key
from bkctl.ui.terminal.output import Page, print_json
from bkctl.verdict.kinds import Flag

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.repository.read.chain_reader import Answer, ChainReader
    from bkctl.repository.read.chain_salvage import ChainSalvage
    from bkctl.repository.read.row_decoder import RowReader
    from bkctl.storage.url import StorageSpec
    from bkctl.tidb.schema.named_keys import NamedKeys

HELP = """\
Prints the key's value as of the backup's end. An incremental backup is read together with its base
backups. Select the backup by NAME, with latest (the default), or with --at TS for the newest backup
that ends at or before TS. Only the blocks that contain the key are read, and their checksums are
verified. With --log, the value is as of exactly --at TS (docs/point-in-time.md).

KEY is hexadecimal, or a TiDB key as bkctl prints it: t100_r625 is row 625 of table 100, and so is
shop.orders_r625 if the table had that name in the backup. For other formats, see --key-format. An
API V2 RawKV key starts with 72 and the three bytes of its keyspace ID. A table row is shown as
columns; --value-only writes the stored bytes.

A key that is not found was deleted (an incremental backup reports this), had expired, or never
existed. If no backup in the chain covers the key, its state is unknown.

\b
Example:
  bkctl get shop.orders_r625 --storage local:///backups
  bkctl get 7A6B6579 20261123T101500.000Z-full --storage gcs://bucket/backups --json
  bkctl get 'a\\x00b' --key-format escaped --storage /backups --value-only > value

\b
Exit codes: 0 found; 1 not found (stderr and --json say why), or failure (--json
prints nothing); 2 no such backup, or invalid option; 3 the backup does not cover
the key; 5 the backup is corrupt; 7 the key was backed up without a Raft quorum;
8 the key is lost (--skip-damaged) or uncertain, or a check has found wrong data;
129/130/143 interrupted.
"""
NOT_FOUND, NOT_COVERED = 1, 3

Key = Annotated[
    str,
    typer.Argument(
        metavar="KEY", help="Key to read, in hexadecimal or as a TiDB key such as shop.orders_r625."
    ),
]


class BackupChoiceOptions(Backups, frozen=True):
    """Repository

    The --storage and --store-id options, together with --at to select a backup by time.
    """

    at: Annotated[
        int | None,
        option(
            "--at",
            metavar="TS",
            parser=parse_point,
            help=(
                "Use the newest backup that ends at or before this time. With --log, use the data "
                "as of exactly this time."
            ),
        ),
    ] = None


class FlawedData(OptionGroup, frozen=True):
    """Options

    The options that lift refusals, which the command's verdict reads.
    """

    skip_damaged: Annotated[
        bool,
        option(
            "--skip-damaged",
            help="Skip corrupt data instead of failing, and list the skipped keys.",
        ),
    ] = False
    # In a configuration file, this option is meant for backups.
    allow_gaps: Annotated[
        bool,
        typer.Option(
            "--allow-gaps",
            callback=only_if_given,
            help="Exit with 8 instead of 3 if the backup does not cover some of the keys.",
        ),
    ] = False
    overrule: OverruleFindings = None


Backup = Annotated[
    str | None,
    typer.Argument(metavar="[NAME]", help="Name of the backup to read (default: latest)."),
]
FormatOfKey = Annotated[
    KeyFormat,
    option(
        "--key-format",
        help=(
            "Format of the KEY argument. The formats are hex (hexadecimal), escaped (text such "
            "as a\\x00b), raw (literal text) and table (a TiDB key such as t100_r7)."
        ),
    ),
]
Keyspace = Annotated[
    str | None,
    option("--keyspace", metavar="ID|NAME", help="Look up KEY in this API V2 keyspace."),
]
ValueOnly = Annotated[
    bool, option("--value-only", help="Write only the raw bytes of the value to stdout.")
]


def get(
    *,
    key: Key,
    backup: Backup = None,
    backups: BackupChoiceOptions,
    log_backup: LogOptions,
    key_format: FormatOfKey = KeyFormat.HEX,
    keyspace: Keyspace = None,
    value_only: ValueOnly = False,
    flawed: FlawedData,
    encryption: Encryption,
    output: Output,
) -> None:
    """Read one key from a backup, and print its value or why it was not found."""
    from bkctl.repository.read.chain_reader import KeyState
    from bkctl.ui.reports import key_values as answers

    if output.json and value_only:
        raise UsageError("--json and --value-only cannot be used together; specify only one")
    check_choice(backup, backups.at, log_backup)
    raw_key = b""
    if has_name := is_named(key, key_format):
        check_no_keyspace(keyspace)
    elif not (raw_key := parse_key(key, key_format)):
        raise UsageError("the KEY argument is empty; specify the key to read")

    def window(names: NamedKeys) -> tuple[bytes, bytes]:
        found = names.key(key.strip()) if has_name else raw_key
        return found, found + b"\0"

    cipher = encryption.cipher()
    spec = backups.spec(cipher, skips_damaged=flawed.skip_damaged)
    with open_reader(backup, backups, log_backup, cipher, window) as (reader, salvage):
        if has_name:
            raw_key = reader.named_keys(key).key(key.strip())
        if keyspace is not None:
            is_raw = reader.newest[1].is_raw_kv
            raw_key = keyspace_key_range(
                recorded_keyspace_id(keyspace, reader), raw_key, b"", is_raw=is_raw
            )[0]
        answer, code = _look_up(reader, salvage, spec, raw_key)
        is_found = answer.state is KeyState.FOUND
        if is_found and value_only:
            sys.stdout.buffer.write(answer.value or b"")
            raise typer.Exit(code)
        entry = row_reader(reader).entry(answer)
    if output.json:
        print_json(cross_check_fields(), data=answers.answer_document(entry, reader.end_ts))
    elif is_found:
        answers.print_answer(Page.of_stdout(), entry)
    if not is_found:
        missing = answers.missing_line(answer, reader.backups, reader.end_ts)
        log.info(answer.state.value, missing)
        code = code or NOT_FOUND
    if code:
        raise typer.Exit(code)


def _look_up(
    reader: ChainReader, salvage: ChainSalvage | None, spec: StorageSpec, raw_key: bytes
) -> tuple[Answer, int]:
    """Read a key, and warn of what is known against the answer. Also return the exit code."""
    from bkctl.keys import KeyRange, KeySet
    from bkctl.repository.read.chain_reader import KeyState

    keys = KeySet.of([KeyRange(raw_key, raw_key + b"\0")])
    reader.admit(current_gate(), spec, keys)
    for each in (lost := [] if salvage is None else salvage.examine(keys)):
        log.warning("lost", f"the key is lost: {each.reason}")
    answer = (reader if salvage is None else salvage.reader()).get(raw_key)
    for each in (uncertain := reader.uncertain(keys)):
        log.warning(
            "note",
            f"the key is uncertain, so the answer may be wrong: {each.reason}. Compare it with "
            "another backup if you have one",
        )
    is_covered = answer.state is not KeyState.NOT_COVERED
    return answer, exit_code(is_partial=bool(lost or uncertain), is_covered=is_covered)


def exit_code(*, is_partial: bool, is_covered: bool) -> int:
    """Return the exit code of an answer, by whether keys are lost or uncertain, or not covered."""
    verdict = current_verdict()
    if not (is_partial or is_covered or verdict.allows(Flag.ALLOW_GAPS)):
        return NOT_COVERED
    return verdict.finish(is_partial=is_partial or not is_covered).code


def check_choice(backup: str | None, at: int | None, log_backup: LogOptions) -> None:
    """Validate the options that `bkctl get` and `bkctl scan` share.

    Raise UsageError if both a backup name and --at are set without --log, or if --redact is on,
    which would hide the keys that these commands print.
    """
    if backup is not None and at is not None and log_backup.log_url is None:
        raise UsageError("NAME and --at cannot be used together; specify only one")
    if redaction.is_on():
        raise UsageError("--redact would hide the keys that this command prints; remove --redact")


@contextmanager
def open_reader(
    name: str | None,
    backups: BackupChoiceOptions,
    log_backup: LogOptions,
    cipher: Cipher | None,
    window: Callable[[NamedKeys], tuple[bytes, bytes]],
) -> Iterator[tuple[ChainReader, ChainSalvage | None]]:
    """Open the selected backup chain, and yield its reader; warn about skipped backups.

    With --log, the log backup is first applied to the key range that the function `window` returns.
    With --skip-damaged, the reader serves for the schemas, and the salvage for the other keys.
    """
    from bkctl.repository.read.chain_reader import BackupChoice
    from bkctl.repository.read.chain_salvage import salvaging
    from bkctl.repository.read.lost_keys import advising_skip_damaged
    from bkctl.storage.url import open_storage

    skips_damaged = current_verdict().allows(Flag.SKIP_DAMAGED)
    spec = backups.spec(cipher, skips_damaged=skips_damaged)
    backup = BackupChoice(spec, name, backups.at, backups.store_id, cipher, current_gate())
    with ExitStack() as stack:
        if log_backup.log_url is not None:
            from bkctl.pitr.replay.backup import ReplayRequest, select_keys

            request = ReplayRequest(backup, select_keys(None, window))
            replay = stack.enter_context(replayed(log_backup, request, skips_damaged=skips_damaged))
            backup = BackupChoice(replay.storage, replay.name, None, backups.store_id, cipher)
        reader = backup.open(stack.enter_context(open_storage(backup.storage)))
        current_gate().authenticate(spec, reader.chain, reader.catalog)
        warn_of_skipped(reader.warnings)
        log_cross_check()
        stack.enter_context(advising_skip_damaged(is_set=skips_damaged))
        salvage = stack.enter_context(salvaging(reader)) if skips_damaged else None
        yield reader if salvage is None else salvage.schema_reader()[0], salvage
        for message in () if salvage is None else salvage.warnings:
            log.tell(message, "note")


def row_reader(reader: ChainReader) -> RowReader:
    """Return a decoder of the TiDB rows that are read from the backup chain `reader`.

    If a table's rows cannot be decoded, the reason is logged once. As a side effect, later messages
    show the backup's table names instead of table IDs.
    """
    from bkctl.repository.read.row_decoder import RowReader

    naming.use(reader.found_tables.names)
    reported = set()

    def report(raw_key: bytes, why_not: str) -> None:
        if (reason := (table_of(raw_key), why_not)) not in reported:
            reported.add(reason)
            key = describe_key(raw_key)
            log.info(
                "no_row", f"cannot decode the row {key}, so its stored bytes are shown: {why_not}"
            )

    return RowReader(reader, report)
