"""Names what a backup has besides its tables, which `restore --tidb` leaves out."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from bkctl.errors import CorruptionError
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.restore.cluster.system_tables import UNREADABLE, has_accounts
from bkctl.restore.tidb.select_tables import ChosenTable
from bkctl.storage.base import DeniedError, UnreadableFileError
from bkctl.tidb.row.decode import text_in_row
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.schema.table_info_header import read_name
from bkctl.tidb.settings.cluster_settings import read_resource_groups
from bkctl.tidb.settings.table_attributes import read_attributes
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import TablePart
from bkctl.user_data import private
from bkctl.verdict.notice import Message, routine

_MOST_NAMES = 10
_READ_COPY = "restore --filter 'mysql.*' --rename mysql=mysql_old"


def describe_users(chain: ChainReader, schemas: SchemaReader) -> Message:
    """Return how to get the users. Only br restores a whole cluster from a backup of tables."""
    try:
        if not has_accounts(chain):
            return routine("the backup has no users and grants; create them again where needed")
    except UNREADABLE as e:
        return routine(f"--tidb does not restore users and grants, and cannot read them: {e}")
    whole = "a restore into an empty cluster, without --tidb,"
    return routine(
        f"--tidb does not restore users and grants. To read them, {_READ_COPY}; "
        f"{whole if schemas.databases else 'br restore full --with-sys-table'} includes them"
    )


def describe_settings(
    chain: ChainReader, schemas: SchemaReader, chosen: Sequence[ChosenTable]
) -> Message:
    """Return one note on the backup's settings that the restore leaves out, or "" without any."""
    try:
        found = [(kind, sorted(set(names))) for kind, names in _settings(chain, schemas, chosen)]
    except (CorruptionError, DeniedError, UnreadableFileError) as e:
        return (
            "--tidb leaves out bindings, resource groups, placement policies, attributes and "
            f"CACHE, and cannot read which of them the backup has: {e}. Check them in the cluster"
        )
    listed = "; ".join(f"{kind} {_some(names)}" for kind, names in found if names)
    return listed and routine(
        f"--tidb leaves out these settings of the backup; set any that the cluster lacks: {listed}"
    )


def _settings(
    chain: ChainReader, schemas: SchemaReader, chosen: Sequence[ChosenTable]
) -> Iterator[tuple[str, Iterable[str]]]:
    problems: list[str] = []
    count = _count_bindings(chain)
    yield "SQL bindings", [f"({count:,} in mysql.bind_info)"] * bool(count)
    groups = (each.name.text for each in read_resource_groups(schemas.records, problems))
    yield "resource groups", (private(each) for each in groups if each != "default")
    tables = chain.newest[1].tables
    policies = schemas.policies() if schemas.databases or not tables else tables.policies
    yield "placement policies", map(private, filter(None, map(read_name, policies)))
    attributes = read_attributes(schemas.records, problems.append).keys()
    yield "attributes of", (e.display_name for e in chosen if attributes & {*e.source_ids})
    yield "CACHE of", (each.display_name for each in chosen if each.is_cached)
    yield "unreadable settings", [f"({private(each)})" for each in problems[:1]]


def _count_bindings(chain: ChainReader) -> int:
    count = 0
    for table in chain.tables(TableFilter.parse(["mysql.bind_info"])):
        rows, status = TablePart(table.id), table.column_id("status")
        states = (text_in_row(row, status) for _, row in chain.pairs(rows.prefix, rows.end))
        count += sum(each not in (b"builtin", b"deleted") for each in states)
    return count


def _some(names: Sequence[str]) -> str:
    more = len(names) - _MOST_NAMES
    return ", ".join(names[:_MOST_NAMES]) + f" and {more:,} more" * (more > 0)
