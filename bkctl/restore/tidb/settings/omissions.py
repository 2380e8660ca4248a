"""Reads and names what a backup has besides its tables, which `restore --tidb` leaves out."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec
from msgspec import Struct, field

from bkctl.errors import CorruptionError
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.table_key_ranges import databases_named_in
from bkctl.restore.cluster.for_tidb.system_tables import UNREADABLE, has_accounts
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.storage.base import DeniedError, NotFoundError, UnreadableFileError
from bkctl.tidb.row.decode import text_in_row
from bkctl.tidb.schema.meta_reader import Document, SchemaReader
from bkctl.tidb.schema.table_info import PolicyRef
from bkctl.tidb.settings.bindings import Binding
from bkctl.tidb.settings.cluster_settings import read_resource_groups
from bkctl.tidb.settings.placement_policies import PlacementPolicy
from bkctl.tidb.settings.resource_groups import ResourceGroup
from bkctl.tidb.settings.table_attributes import Attributes, read_attributes
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import TablePart
from bkctl.user_data import private
from bkctl.verdict.notice import Message, routine

_MOST_NAMES = 10
_USED_BINDINGS = (b"enabled", b"using", b"disabled")


def describe_users(chain: ChainReader) -> Message:
    """Return how to get the users."""
    try:
        if not has_accounts(chain):
            return routine("the backup has no users and grants; create them again where needed")
    except UNREADABLE as e:
        return routine(f"cannot read the backup's users and grants: {e}")
    return routine("users and grants are restored only with --accounts, such as --accounts '*@*'")


class OmittedSettings(Struct):
    """The settings of a backup that are not in the definitions of its tables.

    - `has_databases`: whether the restore has whole databases, and so concerns all policies and
      resource groups.
    - `database_names`: the names, in lower case, of all databases in the backup.
    - `database_policies`: the default placement policies of whole databases, by their new names.
    - `attributes`: those of tables and partitions, by their IDs in the backup.
    - `problems`: messages about single settings that cannot be read.
    - `error`: why the settings are incomplete.
    """

    has_databases: bool = False
    database_names: set[str] = field(default_factory=set)
    database_policies: dict[str, str] = field(default_factory=dict)
    policies: list[PlacementPolicy] = field(default_factory=list)
    bindings: list[Binding] = field(default_factory=list)
    resource_groups: list[ResourceGroup] = field(default_factory=list)
    attributes: dict[int, Attributes] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    error: str = ""


def read_settings(
    chain: ChainReader, schemas: SchemaReader, databases: Mapping[str, Document]
) -> OmittedSettings:
    """Read the settings. `databases` has those that are restored whole, by their new names."""
    found = OmittedSettings(bool(databases))
    try:
        known = schemas.databases or databases_named_in(chain.newest[0])
        found.database_names = {each.name.lower() for each in known}
        for name, document in databases.items():
            if isinstance(policy := document.get("policy_ref_info"), dict):
                found.database_policies[name] = msgspec.convert(policy, PolicyRef).name.text
        tables = chain.newest[1].tables
        stored = schemas.policies() if schemas.databases or not tables else tables.policies
        found.policies += (msgspec.json.decode(each, type=PlacementPolicy) for each in stored)
        found.bindings += _read_bindings(chain)
        # Attributes are only in the DDL history, which is too large to read for a single table.
        if databases:
            groups = read_resource_groups(schemas.records, found.problems)
            found.resource_groups += (each for each in groups if each.name.folded != "default")
            found.attributes = read_attributes(schemas.records, found.problems.append)
    except (
        CorruptionError,
        DeniedError,
        NotFoundError,
        UnreadableFileError,
        msgspec.MsgspecError,
    ) as e:
        found.error = str(e)
    return found


def describe_settings(found: OmittedSettings, chosen: Sequence[ChosenTable]) -> Message:
    """Return one note on the backup's settings that the restore leaves out, or "" without any."""
    if found.error:
        note = (
            "--tidb leaves out bindings, resource groups, placement policies, attributes and "
            f"CACHE, and cannot read which of them the backup has: {found.error}. Check them in "
            "the cluster"
        )
        return note if found.has_databases else routine(note)
    kinds = _settings(found, chosen) if found.has_databases else ()
    named = ((kind, sorted(set(names))) for kind, names in kinds)
    listed = "; ".join(f"{kind} {_some(names)}" for kind, names in named if names)
    return listed and routine(
        f"--tidb leaves these settings of the backup to you, and saves their SQL: {listed}"
    )


def _settings(
    found: OmittedSettings, chosen: Sequence[ChosenTable]
) -> Iterator[tuple[str, Iterable[str]]]:
    count, attributes = len(found.bindings), found.attributes.keys()
    yield "SQL bindings", [f"({count:,} in mysql.bind_info)"] * bool(count)
    yield "resource groups", (private(each.name.text) for each in found.resource_groups)
    yield "placement policies", (private(each.name.text) for each in found.policies)
    yield "attributes of", (e.display_name for e in chosen if attributes & {*e.source_ids})
    yield "CACHE of", (each.display_name for each in chosen if each.is_cached)
    yield "but not unreadable settings", [f"({private(each)})" for each in found.problems[:1]]


def _read_bindings(chain: ChainReader) -> Iterator[Binding]:
    for table in chain.tables(TableFilter.parse(["mysql.bind_info"])):
        rows, status, query = TablePart(table.id), *map(table.column_id, ("status", "bind_sql"))
        for _, row in chain.pairs(rows.prefix, rows.end):
            state = text_in_row(row, status)
            if state in _USED_BINDINGS and (text := text_in_row(row, query)):
                yield Binding(text.decode(errors="replace"), is_enabled=state != b"disabled")


def _some(names: Sequence[str]) -> str:
    more = len(names) - _MOST_NAMES
    return ", ".join(names[:_MOST_NAMES]) + f" and {more:,} more" * (more > 0)
