"""Restores the TiDB settings that take effect through PD, and lists those that need SQL.

    resource groups      created through PD's API; skipped if PD is too old to have them
    placement policies   rules created through PD's API; SQL if the cluster cannot accept them yet
    TiFlash replicas     SQL
    table attributes     SQL
    AFFINITY             SQL
    cluster ID           the row of mysql.tidb that has the ID of the source cluster is corrected
    AUTO_INCREMENT       a counter that a newly started TiDB would not find is copied to its place

All of this applies only to a restore that includes TiDB's meta keys.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import StrEnum
from functools import cached_property
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from bkctl.clients.pd import PdClient, StoreInfo
from bkctl.clients.pd_http.pd_config import PdConfig
from bkctl.clients.release import oldest_version
from bkctl.errors import CorruptionError, UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.restore.cluster.checks.downgrade import check_downgrade
from bkctl.restore.cluster.for_tidb.bootstrap import correct_cluster_id, read_bootstrap_version
from bkctl.restore.cluster.ingest import Loader
from bkctl.restore.left_sql import LeftSql, Phase
from bkctl.tidb.settings.cluster_settings import (
    ClusterSettings,
    Correction,
    PolicyUse,
    Statements,
    TiFlashReplicas,
    read_cluster_settings,
)
from bkctl.tidb.settings.placement_policies import (
    PlacementPolicy,
    Rule,
    UnsupportedPolicyError,
    build_rule_group,
    derive_rules,
)
from bkctl.tidb.settings.resource_groups import ResourceGroup
from bkctl.tidb.tablecodec import META_KEYS
from bkctl.user_data import private
from bkctl.verdict.decision import Verdict

_RULE_GROUPS_PER_REQUEST = 64
_NO_RESOURCE_MANAGER = "this cluster's PD has no resource manager, which was added in 6.6"
AFFINITY_LIMIT = "PD follows AFFINITY only if its schedule.affinity-schedule-limit is above 0"
_SOURCE_ID = "TiCDC would take this cluster for the one that was backed up"


class SettingKind(StrEnum):
    """The kinds of TiDB settings that a restore handles. The values appear in JSON output."""

    RESOURCE_GROUP = "resource_group"
    PLACEMENT_POLICY = "placement_policy"
    TIFLASH_REPLICA = "tiflash_replica"
    TABLE_ATTRIBUTES = "table_attributes"
    AUTO_INCREMENT = "auto_increment"
    AFFINITY = "affinity"
    CLUSTER_ID = "cluster_id"
    TTL = "ttl"


class SettingStatus(StrEnum):
    """The outcome of restoring a TiDB setting; `enabled` and `disabled` apply only to TTL."""

    PLANNED = "planned"
    RESTORED = "restored"
    MANUAL = "manual"
    SKIPPED = "skipped"
    FAILED = "failed"
    ENABLED = "enabled"
    DISABLED = "disabled"


class Setting(Struct, frozen=True):
    """The restore outcome of one TiDB setting, such as a resource group or a placement policy.

    If bkctl has not applied the setting, `reason` says why, and `sql` has the statements that apply
    it. `later_sql` has those that TiDB would reject for that reason, and `is_blocked` means
    that it would reject `sql` too.
    """

    kind: SettingKind
    name: str
    status: SettingStatus
    reason: str = ""
    sql: tuple[str, ...] = ()
    later_sql: tuple[str, ...] = ()
    is_blocked: bool = False

    def left_sql(self) -> Iterator[LeftSql]:
        """Yield the setting's statements for the file of SQL that is left to the user."""
        comment = self.reason and f"{self.name}: {self.reason}"
        if self.is_blocked:
            yield LeftSql(Phase.SETTINGS, self.sql, comment, is_deferred=True)
        elif self.later_sql:
            yield LeftSql(Phase.SETTINGS, self.sql)
            when = "When the cluster has enough TiFlash stores, run:"
            yield LeftSql(Phase.SETTINGS, self.later_sql, when, is_deferred=True)
        else:
            is_ttl = self.kind is SettingKind.TTL
            yield LeftSql(Phase.TTL if is_ttl else Phase.SETTINGS, self.sql, comment)


class SettingsReport(Struct, frozen=True):
    """The outcome of restoring a backup's TiDB settings, such as resource groups.

    - `settings`: the outcome for each setting.
    - `problems`: messages about TiDB metadata in the backup that could not be read, or that this
      cluster does not support.
    """

    settings: tuple[Setting, ...]
    problems: tuple[str, ...]

    def select(self, status: SettingStatus, kind: SettingKind | None = None) -> list[Setting]:
        """Return the TiDB settings whose restore outcome is `status`, optionally of one `kind`."""
        return [
            each for each in self.settings if each.status is status and kind in (None, each.kind)
        ]


def read_settings(
    chain: ChainReader, windows: Sequence[KeyRange], pd: PdClient, verdict: Verdict
) -> ClusterSettings:
    """Read TiDB's resource groups, placement policies and table settings from a backup chain.

    Only the key ranges in `windows`, which are those being restored, are read. If the backup's
    TiDB is newer than the cluster, that is refused by `check_downgrade`, or reported as a problem.
    """
    restored = KeySet.of(windows)

    def records(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        for keys in restored.within(KeyRange(start, end)).ranges:
            yield from chain.pairs(keys.start_key, keys.end_key)

    settings = read_cluster_settings(records)
    try:
        version = read_bootstrap_version(records)
        if downgrade := check_downgrade(records, version, oldest_version(pd.stores()), verdict):
            settings.problems.insert(0, downgrade)
        settings = replace(settings, cluster_id=correct_cluster_id(records, version, pd.cluster_id))
    except CorruptionError as e:
        settings.problems.append(f"cannot read the version or cluster_id of the backup's TiDB: {e}")
    return settings


class SettingsRestore:
    """Applies a backup's resource groups and placement policies to a cluster."""

    def __init__(self, found: ClusterSettings, pd: PdClient, config: PdConfig) -> None:
        self._found, self._pd, self._config = found, pd, config

    def restore_to_pd(self, *, dry_run: bool) -> SettingsReport:
        """Create the backup's resource groups and placement rules in PD, and return a report.

        If PD rejects a setting, it is reported as failed and the others are still created.
        """
        found, id_row = self._found, self._found.cluster_id
        problems = [*found.problems]
        settings = [self._restore_group(group, dry_run) for group in found.resource_groups]
        problems += [
            f"the resource group {private(each.name)} is not restored: {each.reason}"
            for each in settings
            if each.status is SettingStatus.SKIPPED
        ]
        for policy_id, uses in found.policy_uses.items():
            if policy_id in found.policies:
                settings.append(self._restore_policy(found.policies[policy_id], uses, dry_run))
            else:
                problems += [
                    f"the placement policy of {private(use.name)} (ID {policy_id}) was not found, "
                    "so its rules are not restored to PD"
                    for use in uses
                ]
        for kind, reason, listed in (
            (SettingKind.TABLE_ATTRIBUTES, "", found.attributes),
            (SettingKind.AFFINITY, AFFINITY_LIMIT, found.affinities),
            (
                SettingKind.CLUSTER_ID,
                _SOURCE_ID,
                [id_row] if isinstance(id_row, Statements) else [],
            ),
        ):
            settings += [
                Setting(kind, each.name, SettingStatus.MANUAL, reason, each.sql) for each in listed
            ]
        status = SettingStatus.PLANNED if dry_run else SettingStatus.RESTORED
        settings += [Setting(kind, each.name, status) for kind, each in self._corrections()]
        settings += map(self._tiflash_replica, found.tiflash_replicas)
        return SettingsReport(tuple(settings), tuple(problems))

    @property
    def edited(self) -> KeySet:
        """The key ranges in which `write_corrections` may write."""
        return META_KEYS | KeySet.of(KeyRange(e.key, e.key + b"\0") for _, e in self._corrections())

    def write_corrections(self, end_ts: int, loader: Loader, folder: Path, *, on_top: bool) -> None:
        """Write the misplaced counters and the cluster's ID after a backup up to `end_ts`.

        They are committed just after it, so that a read at that timestamp still matches the backup.
        `on_top` of an earlier restore, that read would find its correction, which is undone first.
        """
        found = [each for _, each in self._corrections()]
        originals = ((each.key, each.original) for each in found if on_top and each.original)
        loader.load_pairs(originals, end_ts, folder)
        loader.load_pairs(((each.key, each.value) for each in found), end_ts + 1, folder)

    def _corrections(self) -> Iterator[tuple[SettingKind, Correction]]:
        for each in self._found.auto_increments:
            yield SettingKind.AUTO_INCREMENT, each
        if isinstance(self._found.cluster_id, Correction):
            yield SettingKind.CLUSTER_ID, self._found.cluster_id

    @cached_property
    def _tiflash_stores(self) -> int:
        return sum(each.is_tiflash for each in self._pd.stores())

    def _tiflash_replica(self, each: TiFlashReplicas) -> Setting:
        """Return the statements for a table's replicas, without one that TiDB would reject."""
        setting = Setting(SettingKind.TIFLASH_REPLICA, each.name, SettingStatus.MANUAL)
        if each.count <= self._tiflash_stores:
            return replace(setting, sql=each.sql + each.creation)
        later = private(" ".join(each.creation))
        reason = f"when the cluster has enough TiFlash stores, run: {later}"
        return replace(setting, reason=reason, sql=each.sql, later_sql=each.creation)

    @cached_property
    def _has_resource_manager(self) -> bool:
        return self._config.has_resource_manager()

    def _restore_group(self, group: ResourceGroup, dry_run: bool) -> Setting:
        setting = Setting(SettingKind.RESOURCE_GROUP, group.name.text, SettingStatus.PLANNED)
        try:
            if not self._has_resource_manager:
                return replace(setting, status=SettingStatus.SKIPPED, reason=_NO_RESOURCE_MANAGER)
            if dry_run:
                return setting
            self._config.put_resource_group(group.to_pd_document())
        except UsageError as e:
            return replace(setting, status=SettingStatus.FAILED, reason=str(e))
        return replace(setting, status=SettingStatus.RESTORED)

    def _restore_policy(
        self, policy: PlacementPolicy, uses: Sequence[PolicyUse], dry_run: bool
    ) -> Setting:
        def by_sql(status: SettingStatus, reason: str) -> Setting:
            sql = (policy.alter_statement(),)
            return Setting(SettingKind.PLACEMENT_POLICY, policy.name.text, status, reason, sql)

        try:
            rules = derive_rules(policy)
            if obstacle := self._find_obstacle(rules):
                return replace(by_sql(SettingStatus.MANUAL, obstacle), is_blocked=True)
            for first in () if dry_run else range(0, len(uses), _RULE_GROUPS_PER_REQUEST):
                self._config.put_rule_groups(
                    [
                        build_rule_group(rules, use.physical_ids, is_partition=use.is_partition)
                        for use in uses[first : first + _RULE_GROUPS_PER_REQUEST]
                    ]
                )
        except UnsupportedPolicyError as e:
            return by_sql(SettingStatus.MANUAL, private(e))
        except UsageError as e:
            return by_sql(SettingStatus.FAILED, str(e))
        status = SettingStatus.PLANNED if dry_run else SettingStatus.RESTORED
        return Setting(SettingKind.PLACEMENT_POLICY, policy.name.text, status)

    def _find_obstacle(self, rules: Sequence[Rule]) -> str:
        """Check whether PD can accept these placement rules.

        Return the reason why it cannot, with advice for the user, or an empty string if it can.
        """
        if not self._config.has_placement_rules_enabled():
            return (
                "placement rules are disabled in PD; first run pd-ctl config placement-rules enable"
            )
        return describe_unmatched(rules, self._pd.stores())


def describe_unmatched(rules: Sequence[Rule], stores: Sequence[StoreInfo]) -> str:
    """Return why PD would reject a rule that no store matches, with advice, or "" if none does."""
    labels = [dict(store.labels) for store in stores]
    for rule in rules:
        if not any(map(rule.matches, labels)):
            constraints = ", ".join(map(str, rule.constraints))
            return (
                f"no store matches the constraints [{private(constraints)}]; first label the "
                "stores with pd-ctl store label, or change the constraints in the statement"
            )
    return ""
