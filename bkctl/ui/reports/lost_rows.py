"""Show which TiDB rows are in lost or uncertain key ranges, as text and as JSON."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.repository.read.lost_keys import TablesByKey
from bkctl.ui.terminal import redaction
from bkctl.ui.terminal import table_names as naming
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.repository.backup_dir.report import Report

_MAX_LINES = 20


def known_tables() -> TablesByKey:
    """Return a lookup from key ranges to the TiDB tables whose schemas this command has read.

    The lookup is empty with `--redact`.
    """
    return TablesByKey.named(None if redaction.is_on() else naming.known())


def row_lines(ranges: Iterable[KeyRange], tables: TablesByKey) -> Iterator[str]:
    """Yield lines that say which rows or index entries of which tables are in the key `ranges`.

    After `_MAX_LINES` lines, a last line says that there are more.
    """
    count = 0
    for keys in KeySet.of(ranges).ranges:
        for each in tables.rows(keys):
            if count == _MAX_LINES:
                yield "and more, which --json lists"
                return
            count += 1
            yield private(each)


def damage_lines(
    lost: Iterable[UncoveredKeys],
    uncertain: Iterable[UncoveredKeys],
    tables: TablesByKey | None = None,
) -> Iterator[str]:
    """Yield report lines that name the table rows in the `lost` and `uncertain` key ranges.

    `tables` defaults to the tables whose schemas this command has read.
    """
    tables = tables or known_tables()
    for kind, ranges in (("lost", lost), ("uncertain", uncertain)):
        yield from (f"{kind}: {line}" for line in row_lines((e.keys for e in ranges), tables))


def range_documents(
    ranges: Iterable[UncoveredKeys], tables: TablesByKey | None = None
) -> list[dict[str, object]]:
    """Return a JSON object per key range, with its Region, its problem and the affected rows.

    `tables` defaults to the tables whose schemas this command has read.
    """
    tables = tables or known_tables()
    return [
        tables.document(each.keys) | {"region_id": each.region_id, "reason": private(each.reason)}
        for each in ranges
    ]


def report_document(report: Report) -> dict[str, object]:
    """Return a backup's report as a JSON object.

    If table schemas are known, each lost or uncertain key range also says which rows it holds.
    """
    document = report.to_json_dict()
    if naming.is_known():
        for kind, ranges in (("lost", report.lost), ("uncertain", report.uncertain)):
            if ranges:
                document[kind] = range_documents(ranges)
    return document
