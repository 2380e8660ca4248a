"""Read the transaction IDs of --txn from the command line, a file or stdin."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable

from bkctl.codec.saved_text import decode_text
from bkctl.errors import UsageError
from bkctl.process.files.small import read_small
from bkctl.process.shortage import os_error_reason

_MAX_BYTES = 64 << 20
_MAX_QUOTED = 80
_ID = r"(?P<id>\d{1,19})"
_COMMITTED = r"(?:\*\s+)?\d{4}-\d\d-\d\dT[\d:.]+Z\s+"
_COMMENT = r"(?:#|--\s).*"
# Each form has one place for the ID. A second number could be a commit timestamp or a row count.
_LINES = tuple(
    re.compile(form, re.ASCII)
    for form in (
        rf"""(?P<quote>["']?){_ID}(?P=quote)[,;]?\s*(?:{_COMMENT})?""",
        rf"{_COMMITTED}{_ID}(?:\s.*)?",
        rf"{_ID}\s+[\d,]{{1,13}}\s+\S.*: [\d,]+ (?:inserted|updated|deleted).*",
        rf"(?:# )?Txn_start_ts: {_ID}",
    )
)
_SKIPPED = re.compile(rf"|--|{_COMMENT}|committed\s+transaction\b.*")
_DDL = re.compile(rf"{_COMMITTED}DDL\b")
_LARGEST = "largest:"


def transaction_ids(values: Iterable[str]) -> frozenset[int]:
    """Return the IDs that values of --txn name: an ID, `@FILE`, or `-` for stdin.

    Raise UsageError if a value is invalid or names no ID.
    """
    ids: set[int] = set()
    for value in dict.fromkeys(each.strip() for each in values):
        if value == "-" or value.startswith("@"):
            ids |= _ids_in(_read(value), f"--txn {value}")
        elif re.fullmatch(_ID, value, re.ASCII):
            ids.add(int(value))
        else:
            raise UsageError(
                f"--txn {value[:_MAX_QUOTED]!a} is not a transaction ID; bkctl changes lists the "
                "IDs, which are TSOs. For several IDs, repeat --txn, or write --txn @FILE"
            )
    return frozenset(ids)


def _read(value: str) -> str:
    try:
        if value not in ("-", "@-"):
            return decode_text(read_small(value[1:], _MAX_BYTES, waits=True))
        data = sys.stdin.buffer.read(_MAX_BYTES + 1) if sys.stdin else b""
        if len(data) > _MAX_BYTES:
            raise UsageError(
                f"--txn {value}: the list has more than {_MAX_BYTES:,} bytes; split it into "
                "several files"
            )
        return decode_text(data)
    except (OSError, ValueError) as e:
        why = os_error_reason(e) if isinstance(e, OSError) else "it is not text in UTF-8 or UTF-16"
        raise UsageError(
            f"--txn {value}: cannot read the list of transactions: {why}; check the path after @"
        ) from None


def _ids_in(text: str, source: str) -> set[int]:
    ids: set[int] = set()
    is_repetition = False
    # Files that were concatenated can have several byte order marks and kinds of line endings.
    for number, line in enumerate(
        map(str.strip, re.split("[\r\n]", text.replace("\ufeff", ""))), 1
    ):
        if found := next(filter(None, (form.fullmatch(line) for form in _LINES)), None):
            id = int(found["id"])
            if is_repetition and id not in ids:
                raise UsageError(
                    f"{source}: line {number}: transaction {id} is only under '{_LARGEST}', which "
                    "repeats lines of the listing. Remove that line, or the heading to select it"
                )
            ids.add(id)
        elif line == _LARGEST or line.startswith("total: "):
            is_repetition = line == _LARGEST
        elif _DDL.match(line):
            raise UsageError(
                f"{source}: line {number} is a DDL statement, which cannot be selected; remove it"
            )
        elif not _SKIPPED.fullmatch(line):
            raise UsageError(
                f"{source}: line {number}: {line[:_MAX_QUOTED]!a} is not a transaction ID; write "
                "one ID on each line, or lines of the listing of bkctl changes"
            )
    if not ids:
        raise UsageError(
            f"{source}: the list has no transaction IDs; write one ID on each line, as bkctl "
            "changes lists them"
        )
    return ids
