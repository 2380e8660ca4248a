"""Writes the SQL for the settings that `restore --tidb` leaves out, with the tables' new names."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import msgspec

from bkctl.clients.pd import StoreInfo
from bkctl.restore.cluster.for_tidb.pd_settings import AFFINITY_LIMIT, describe_unmatched
from bkctl.restore.left_sql import LeftSql, Phase
from bkctl.restore.tidb.objects.create_tables import folded
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.settings.omissions import OmittedSettings
from bkctl.tidb.schema.ddl import quoted, string_literal
from bkctl.tidb.schema.table_info import Index, Table
from bkctl.tidb.settings.cluster_settings import TiFlashReplica
from bkctl.tidb.settings.placement_policies import UnsupportedPolicyError, derive_rules

_DISTANCES = {"COSINE": "VEC_COSINE_DISTANCE", "L2": "VEC_L2_DISTANCE"}


class SettingsSql:
    """The statements that give the restored `tables` the settings that they had in the backup."""

    def __init__(
        self, found: OmittedSettings, tables: Sequence[ChosenTable], stores: Sequence[StoreInfo]
    ) -> None:
        self._found, self._tables, self._stores = found, tables, stores

    def parts(self) -> Iterator[LeftSql]:
        """Yield the statements. Those that the cluster's stores cannot satisfy are deferred."""
        yield from self._placement()
        for each in self._tables:
            yield from self._table_options(each)
        yield from self._bindings()
        for group in self._found.resource_groups:
            yield LeftSql(Phase.SETTINGS, (group.create_statement(),))

    def _placement(self) -> Iterator[LeftSql]:
        uses: dict[str, list[str]] = {}
        for name, target in self._placed():
            uses.setdefault(name.lower(), []).append(f"{target} PLACEMENT POLICY={quoted(name)}")
        policies = {each.name.folded: each for each in self._found.policies}
        for name in sorted({*uses, *(policies if self._found.has_databases else ())}):
            statements = tuple(uses.get(name, ()))
            if (policy := policies.get(name)) is None:
                when = f"The backup lacks the placement policy {name}. When it exists, run:"
                yield LeftSql(Phase.SETTINGS, statements, when, is_deferred=True)
                continue
            try:
                obstacle = describe_unmatched(derive_rules(policy), self._stores)
            except UnsupportedPolicyError:  # TiDB knows more forms of constraints.
                obstacle = ""
            statements = policy.plain_create_statement(), *statements
            yield LeftSql(Phase.SETTINGS, statements, obstacle, is_deferred=bool(obstacle))

    def _placed(self) -> Iterator[tuple[str, str]]:
        """Yield each use of a policy: its name, and the start of the statement that sets it."""
        for database, policy in self._found.database_policies.items():
            yield policy, f"ALTER DATABASE {quoted(database)}"
        for each in self._tables:
            table, alter = each.original or each.table, f"ALTER TABLE {quoted(*each.new_name)}"
            if table.policy:
                yield table.policy.name.text, alter
            for part in table.partitions:
                if part.policy:
                    yield part.policy.name.text, f"{alter} PARTITION {quoted(part.name.text)}"

    def _table_options(self, each: ChosenTable) -> Iterator[LeftSql]:
        table, alter = each.original or each.table, f"ALTER TABLE {quoted(*each.new_name)}"
        clauses = {table.id: ""} | {
            e.id: f"PARTITION {quoted(e.name.text)} " for e in table.partitions
        }
        for physical_id, clause in clauses.items():
            if found := self._found.attributes.get(physical_id):
                text = string_literal(found.text)
                yield LeftSql(Phase.SETTINGS, (f"{alter} {clause}ATTRIBUTES={text}",))
        if each.affinity:
            statement = f"{alter} AFFINITY={string_literal(each.affinity)}"
            yield LeftSql(Phase.SETTINGS, (statement,), AFFINITY_LIMIT)
        if (replica := _read_replica(table)) and replica.count:
            indexes = filter(None, map(_vector_index, table.indexes))
            statements = (f"{alter} {e}" for e in (replica.clause(), *indexes))
            lacks_stores = replica.count > sum(store.is_tiflash for store in self._stores)
            when = "When the cluster has enough TiFlash stores, run:" * lacks_stores
            yield LeftSql(Phase.SETTINGS, tuple(statements), when, is_deferred=lacks_stores)
        if each.is_cached:
            yield LeftSql(Phase.CACHE, (f"{alter} CACHE",))

    def _bindings(self) -> Iterator[LeftSql]:
        """Yield the bindings that use a restored table."""
        names = {folded(each.old_name): each.new_name for each in self._tables}
        # A cross-database binding names its tables as *.table.
        anywhere = {("*", each.new_name[1].lower()) for each in self._tables}
        for binding in self._found.bindings:
            used = binding.references()
            if any(each in names or each in anywhere for each in used):
                others = sorted(
                    ".".join(each)
                    for each in used
                    if each not in names and each[0] in self._found.database_names
                )
                comment = "This binding replaces any other for its query"
                if others:
                    comment += f". If the cluster has {', '.join(others)}, run:"
                statements = tuple(binding.statements(names))
                yield LeftSql(Phase.SETTINGS, statements, comment, is_deferred=bool(others))


def _read_replica(table: Table) -> TiFlashReplica | None:
    try:
        return msgspec.convert(table.tiflash_replica, TiFlashReplica)
    except msgspec.ValidationError:  # It has none. A note names one that cannot be read.
        return None


def _vector_index(index: Index) -> str:
    """Return the clause that adds a vector index, or "" for any other index."""
    info = index.vector_index
    distance = isinstance(info, Mapping) and _DISTANCES.get(str(info.get("distance_metric")))
    if not distance:
        return ""
    comment = f" COMMENT {string_literal(index.comment)}" * bool(index.comment)
    column = quoted(index.columns[0].name.text)
    return f"ADD VECTOR INDEX {quoted(index.name.text)} (({distance}({column}))){comment}"
