"""Finds the TiDB settings that need further action after TiDB's meta keys have been restored.

Resource groups, placement policies, TiFlash replicas, table attributes and AFFINITY take effect
through PD, which no backup contains.

One ID counter is also out of place. After a table with AUTO_ID_CACHE=1 is renamed into another
database, a running TiDB keeps counting under the old database. A newly started TiDB looks under the
new one, and would allocate IDs that are already in use.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial

import msgspec
from msgspec import Struct, field

from bkctl.errors import CorruptionError
from bkctl.tidb.schema.ddl import quoted, string_literal
from bkctl.tidb.schema.meta_reader import Records, SchemaReader, TableInfo, describe_unknown_format
from bkctl.tidb.schema.table_info import PUBLIC
from bkctl.tidb.settings.placement_policies import PlacementPolicy
from bkctl.tidb.settings.resource_groups import ResourceGroup
from bkctl.tidb.settings.table_attributes import Attributes, read_attributes
from bkctl.tidb.tablecodec import field_of, hash_range
from bkctl.user_data import private

_DECODE_ERRORS = (ValueError, msgspec.MsgspecError, RecursionError)


class PolicyUse(Struct, frozen=True):
    """A table or partition that has a placement policy.

    For a table, `physical_ids` has the table ID followed by the IDs of its partitions.
    """

    name: str
    physical_ids: tuple[int, ...]
    is_partition: bool = False


class Statements(Struct, frozen=True):
    """The SQL statements that reapply a setting of a table or partition after a restore."""

    name: str
    sql: tuple[str, ...]


class TiFlashReplicas(Statements, frozen=True):
    """The statements that remove a table's replicas, and the `creation` of `count` new ones."""

    creation: tuple[str, ...]
    count: int


class Correction(Struct, frozen=True):
    """A raw `key` and `value` that a restore writes for the table `name`, on top of the backup.

    `original` is the backup's value of a row.
    """

    name: str
    key: bytes
    value: bytes
    original: bytes = b""


class ClusterSettings(Struct, frozen=True):
    """The TiDB settings in a backup that need further action after its keys are restored.

    Fields:
    - `resource_groups`: the resource groups, which PD must be told about.
    - `policies`: the placement policies, by ID.
    - `policy_uses`: the tables and partitions that use each placement policy, by policy ID.
    - `tiflash_replicas`, `attributes`, `affinities`: SQL that reapplies them.
    - `auto_increments`: the AUTO_INCREMENT counters of renamed tables, where a new TiDB looks.
    - `cluster_id`: the row of mysql.tidb with the target's ID, or SQL that writes it.
    - `unfinished_tables`: the tables that were still being loaded, and that TiDB refuses.
    - `problems`: messages about metadata that could not be interpreted.
    """

    resource_groups: list[ResourceGroup] = field(default_factory=list)
    policies: dict[int, PlacementPolicy] = field(default_factory=dict)
    policy_uses: dict[int, list[PolicyUse]] = field(default_factory=dict)
    tiflash_replicas: list[TiFlashReplicas] = field(default_factory=list)
    attributes: list[Statements] = field(default_factory=list)
    auto_increments: list[Correction] = field(default_factory=list)
    affinities: list[Statements] = field(default_factory=list)
    cluster_id: Correction | Statements | None = None
    unfinished_tables: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)


class _PolicyReference(Struct, frozen=True):
    id: int


class _PartitionSettings(Struct, frozen=True):
    id: int
    policy_ref_info: _PolicyReference | None = None


class _Partitioning(Struct, frozen=True):
    definitions: list[_PartitionSettings] | None = None


class TiFlashReplica(Struct, frozen=True):
    """A table's TiFlash replicas, as TiDB stores them (TiFlashReplicaInfo)."""

    count: int = field(name="Count")
    location_labels: list[str] | None = field(name="LocationLabels", default=None)

    def clause(self) -> str:
        """Return the clause of ALTER TABLE that creates the replicas."""
        labels = ", ".join(map(string_literal, self.location_labels or ()))
        return f"SET TIFLASH REPLICA {self.count}" + (labels and f" LOCATION LABELS {labels}")


class _Affinity(Struct, frozen=True):
    level: str


class _TableSettings(Struct, frozen=True):
    """The placement, TiFlash, AFFINITY and cache fields of a table's definition."""

    policy_ref_info: _PolicyReference | None = None
    partition: _Partitioning | None = None
    tiflash_replica: TiFlashReplica | None = None
    affinity: _Affinity | None = None
    auto_id_cache: int = 0
    cache_table_status: int = 0


def read_cluster_settings(records: Records) -> ClusterSettings:
    """Read resource groups, placement policies and table settings from TiDB's meta keys.

    Metadata that cannot be interpreted is reported in the result instead of raising an error.
    """
    settings = ClusterSettings()
    problems = settings.problems
    try:
        settings.resource_groups.extend(read_resource_groups(records, problems))
        for policy in _read_hash(records, b"Policies", PlacementPolicy, "policy", problems):
            settings.policies[policy.id] = policy
        attributes = read_attributes(records, problems.append)
        schemas = SchemaReader(records)
        counters = _read_auto_increment_counters(schemas)
        for table in schemas.all_tables(keep_unreadable=True):
            _add_table(settings, table, attributes, counters.get(table.id, {}))
    except CorruptionError as e:
        problems.append(f"cannot read all of TiDB's schemas: {e}")
    return settings


def read_resource_groups(records: Records, problems: list[str]) -> Iterator[ResourceGroup]:
    """Yield the resource groups, and append a message to `problems` for each unreadable one."""
    return _read_hash(records, b"ResourceGroups", ResourceGroup, "resource group", problems)


def alter_statements(table: TableInfo, change: str, *, is_cached: bool) -> tuple[str, ...]:
    """Return the statements that make a change to a table; TiDB alters no cached table."""
    steps = ("NOCACHE", change, "CACHE") if is_cached else (change,)
    return tuple(f"ALTER TABLE {quoted(table.database.name, table.name)} {e};" for e in steps)


def _read_hash[Stored: (PlacementPolicy, ResourceGroup)](
    records: Records, key: bytes, kind: type[Stored], label: str, problems: list[str]
) -> Iterator[Stored]:
    """Yield the resource groups or placement policies stored in the TiDB meta hash `key`.

    Entries that are being created or dropped are skipped. Messages about unreadable entries and
    unknown options are appended to `problems`.
    """
    for raw_key, value in records(*hash_range(key)):
        try:
            if value[:1] != b"\0":
                raise ValueError(f"it has {describe_unknown_format(value)}")
            document = msgspec.json.decode(value[1:], type=dict[str, object])
            entry = msgspec.convert(document, kind)
        except _DECODE_ERRORS as e:
            name = field_of(raw_key, key).decode("ascii", "replace")
            problems.append(f"cannot read the {label} {name}, so it is not restored to PD: {e}")
            continue
        if entry.state != PUBLIC:
            continue
        if unknown := sorted(_unknown_options(document, entry)):
            problems.append(
                f"the {label} {private(entry.name.text)} has options that bkctl does not know and "
                f"does not restore to PD: {', '.join(unknown)}"
            )
        yield entry


def _unknown_options(document: Mapping[str, object], known: Struct) -> Iterator[str]:
    """Yield the options of a stored resource group or placement policy that bkctl does not know.

    These are the fields that are set in the JSON `document` but absent from `known`, its parsed
    form.
    """
    for name, value in document.items():
        if name not in known.__struct_fields__:
            if value:
                yield name
        elif name != "name" and isinstance(value, dict):
            yield from _unknown_options(value, getattr(known, name))


def _read_auto_increment_counters(schemas: SchemaReader) -> dict[int, dict[int, int]]:
    """Return the AUTO_INCREMENT counters that TiDB stores for tables with AUTO_ID_CACHE=1.

    The values are unsigned, and are keyed by table ID and database ID.
    """
    counters: dict[int, dict[int, int]] = {}
    for database in schemas.databases:
        key = b"DB:%d" % database.id
        for raw_key, value in schemas.records(*hash_range(key, b"IID:", b"IID;")):
            table_id = field_of(raw_key, key).removeprefix(b"IID:")
            if table_id.isdigit() and value.removeprefix(b"-").isdigit():
                counters.setdefault(int(table_id), {})[database.id] = int(value) % (1 << 64)
    return counters


def _add_table(
    settings: ClusterSettings,
    table: TableInfo,
    attributes: Mapping[int, Attributes],
    counters: Mapping[int, int],
) -> None:
    try:
        if table.problem:
            raise ValueError(table.problem)
        own = msgspec.json.decode(table.stored, type=_TableSettings)
    except _DECODE_ERRORS as e:
        settings.problems.append(f"cannot read the settings of {private(table.full_name)}: {e}")
        return

    if table.unfinished:
        settings.unfinished_tables.append(table.full_name)
    alter = partial(alter_statements, table, is_cached=bool(own.cache_table_status))
    names = table.physical_names
    if own.policy_ref_info is not None:
        use = PolicyUse(table.full_name, table.physical_ids)
        settings.policy_uses.setdefault(own.policy_ref_info.id, []).append(use)
    for each in (own.partition.definitions or ()) if own.partition else ():
        if each.policy_ref_info is not None and each.id in names:
            use = PolicyUse(names[each.id], (each.id,), is_partition=True)
            settings.policy_uses.setdefault(each.policy_ref_info.id, []).append(use)
    if (replica := own.tiflash_replica) is not None and replica.count:
        # TiDB ignores a statement that sets the count that the table already has. Setting 0 also
        # clears the flag that marks the replica as available for queries.
        removal, creation = alter("SET TIFLASH REPLICA 0"), alter(replica.clause())
        replicas = TiFlashReplicas(table.full_name, removal, creation, replica.count)
        settings.tiflash_replicas.append(replicas)
    clauses = {each.id: f"PARTITION {quoted(each.name)} " for each in table.partitions}
    for physical_id in table.physical_ids:
        if physical_id in attributes:
            text = string_literal(attributes[physical_id].text)
            sql = alter(f"{clauses.get(physical_id, '')}ATTRIBUTES={text}")
            settings.attributes.append(Statements(names[physical_id], sql))
    # TiDB 8.5 records the old database in `old_schema_id` but does not read that field. For a
    # version that does, the copy is harmless.
    last_id = max(counters.values(), default=0)
    if own.auto_id_cache == 1 and last_id > counters.get(table.database.id, 0):
        key = hash_range(b"DB:%d" % table.database.id, b"IID:%d" % table.id)[0]
        signed = last_id - (last_id >> 63 << 64)
        settings.auto_increments.append(Correction(table.full_name, key, b"%d" % signed))
    if own.affinity is not None:
        # Setting the same level again creates the groups that PD lacks.
        sql = alter(f"AFFINITY={string_literal(own.affinity.level)}")
        settings.affinities.append(Statements(table.full_name, sql))
