"""Refuses to restore TiDB's schemas into a cluster whose release would misread them.

An older series has other system tables and DDL jobs. An older patch release ignores the fields of
an index that it does not know, and then returns wrong results.
"""

from __future__ import annotations

from collections.abc import Iterator

from bkctl.clients.release import Version, format_version
from bkctl.errors import UsageError
from bkctl.restore.cluster.for_tidb.bootstrap import earliest_release
from bkctl.tidb.schema.meta_reader import Document, Records, SchemaReader, objects_in
from bkctl.tidb.schema.table_info_header import CONDITION, CONDITION_IN_8_5
from bkctl.user_data import private
from bkctl.verdict.decision import Verdict
from bkctl.verdict.kinds import Overrule

_NON_UNIQUE_GLOBAL, _GLOBAL_VERSION_1, _PARTIAL = (8, 5, 4), (8, 5, 6), (8, 5, 7)


def check_downgrade(
    records: Records, bootstrap_version: int, tikv: Version | None, verdict: Verdict
) -> str:
    """Raise UsageError if the cluster lacks something that the schemas in `records` use.

    Return a warning for any other downgrade, or else "". The cluster has no TiDB yet, so the
    version of its `tikv` stands for the TiDB that will start.
    """
    if tikv is None:
        return ""
    needed, lacked = earliest_release(bootstrap_version), ""
    if tikv[:2] < needed[:2]:
        lacked = "the system tables of its release series"
    elif tikv < _PARTIAL and needed >= (8, 5, 2):  # 8.5.4 has the bootstrap version of 8.5.2.
        first, feature = max(_features(records), default=(tikv, ""))
        if tikv < first:
            needed, lacked = max(needed, first), feature
    if tikv >= needed:
        return ""
    found = format_version(tikv)
    facts = (
        f"the backup is from a TiDB newer than {found} (bootstrap version {bootstrap_version}), "
        f"but the cluster runs TiKV {found}"
    )
    upgrade = (
        "upgrade the cluster to the version of the backup's TiDB, which is "
        f"{format_version(needed)} or later"
    )
    if lacked:
        verdict.refuse(
            Overrule.DOWNGRADE,
            UsageError(f"{facts}; after that downgrade, TiDB would misread {lacked}"),
            f"First {upgrade}; or start TiDB, and restore the tables with --tidb HOST:4000",
        )
    return f"{facts}. TiDB does not support downgrades. Before you start TiDB, {upgrade}"


def _features(records: Records) -> Iterator[tuple[Version, str]]:
    """Yield the first release and a description of each index that older releases misread."""
    for table in SchemaReader(records).all_tables(keep_unreadable=True):
        for index in () if table.problem else objects_in(table.document, "index_info"):
            if feature := _feature(index):
                yield feature[0], f"the {feature[1]} of {private(table.full_name)}"


def _feature(index: Document) -> tuple[Version, str] | None:
    if index.get(CONDITION) or index.get(CONDITION_IN_8_5):
        return _PARTIAL, "partial index"
    if index.get("global_index_version"):
        return _GLOBAL_VERSION_1, "global index"
    if index.get("is_global") and not index.get("is_unique"):
        return _NON_UNIQUE_GLOBAL, "non-unique global index"
    return None
