"""Show which rows of TiDB's tables lost or uncertain key ranges hold, as text and as JSON."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.repository.read.lost_keys import TablesByKey
from bkctl.ui.terminal import redaction
from bkctl.ui.terminal import table_names as naming

if TYPE_CHECKING:
    from bkctl.repository.backup_dir.report import Report

_MAX_LINES = 20


def known_tables() -> TablesByKey:
    """Return a lookup by key range of the loaded tables; it is empty with `--redact`."""
    return TablesByKey.named(None if redaction.is_on() else naming.known())


def row_lines(ranges: Iterable[KeyRange], tables: TablesByKey) -> Iterator[str]:
    """Yield a line for the rows or index entries of each table in `ranges`, up to a limit."""
    count = 0
    for keys in KeySet.of(ranges).ranges:
        for each in tables.rows(keys):
            if count == _MAX_LINES:
                yield "and more, which --json lists"
                return
            count += 1
            yield str(each)


def damage_lines(
    lost: Iterable[UncoveredKeys],
    uncertain: Iterable[UncoveredKeys],
    tables: TablesByKey | None = None,
) -> Iterator[str]:
    """Yield the lines for the lost and the uncertain rows of `tables`, or of the loaded tables."""
    tables = tables or known_tables()
    for kind, ranges in (("lost", lost), ("uncertain", uncertain)):
        yield from (f"{kind}: {line}" for line in row_lines((e.keys for e in ranges), tables))


def range_documents(
    ranges: Iterable[UncoveredKeys], tables: TablesByKey | None = None
) -> list[dict[str, object]]:
    """Return a JSON object for each range, with its rows in `tables`, or in the loaded tables."""
    tables = tables or known_tables()
    return [
        {**tables.document(each.keys), "region_id": each.region_id, "reason": each.reason}
        for each in ranges
    ]


def report_document(report: Report) -> dict[str, object]:
    """Return a report as JSON, with the rows of its ranges if any table is loaded."""
    document = report.to_json_dict()
    if naming.is_known():
        for kind, ranges in (("lost", report.lost), ("uncertain", report.uncertain)):
            if ranges:
                document[kind] = range_documents(ranges)
    return document
