"""Work out which backups depend on which, and the order in which to restore a backup chain.

    full (0, A]  <-  incremental (A, B]  <-  incremental (B, C]

An incremental backup records the name of its base backup, which may have been merged since. If it
was taken with explicit timestamps it may record no name: its base is then a backup of the same data
that ends exactly at its start timestamp. br never records a base, and may have backed up several
databases at that timestamp, so their scopes decide. Several backups may share a base, so chains
form trees. A backup whose base is missing is an orphan and cannot be restored.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from difflib import get_close_matches
from itertools import islice
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.codec.tso import format_ts
from bkctl.errors import (
    BACKUP_ARGUMENT,
    Advice,
    DamagedBackupError,
    MissingInputError,
    ReadError,
    StorageError,
    UsageError,
)
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.backupmeta.names import LATEST
from bkctl.repository.catalog.entries.summary import BackupFacts, BackupState, BackupSummary
from bkctl.repository.catalog.latest import (
    AmbiguousChoiceError,
    check_unambiguous,
    has_tables,
    replaced_clusters,
    rescaled_series,
    series_key,
    store_states,
    without_br_subsets,
)
from bkctl.storage.base import DeniedError
from bkctl.verdict.decision import Verdict
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice

if TYPE_CHECKING:
    from bkctl.tidb.table_filter import TableFilter


class ChainNode(Struct, frozen=True):
    """A node in the dependency tree of backups.

    `children` are the incremental backups taken on top of `backup`, oldest first. `is_orphan` means
    that an earlier backup that `backup` depends on is missing.
    """

    backup: BackupSummary
    is_orphan: bool
    children: tuple[ChainNode, ...]


class Chains:
    """The dependency graph of a repository's backups; `where` is the repository's URL."""

    def __init__(self, where: str, backups: Iterable[BackupSummary]) -> None:
        self._where = where
        self._by_name = {backup.name: backup for backup in sorted(backups, key=_age_order)}
        self._states = store_states(each for each in self._by_name.values() if each.is_complete)
        self._bases: dict[str, BackupSummary] = {}
        self._orphans: set[str] = set()
        self._corrupt = {name: each for name, each in self._by_name.items() if each.damage}
        self._unreadable = {
            name: each
            for name, each in self._by_name.items()
            if each.state is BackupState.UNREADABLE
        }
        # For each chain, its newest backup with encrypted files, and a base with another key.
        self._encrypted = {
            name: each
            for name, each in self._by_name.items()
            if each.facts.key_check and each.facts.files
        }
        self._other_key: dict[str, BackupSummary] = {}
        self._ending: dict[int | None, list[BackupSummary]] = {}
        for backup in self._by_name.values():
            self._ending.setdefault(backup.facts.end_ts, []).append(backup)
        # Go oldest first, so that each base backup is linked before the backups that depend on it.
        for backup in self._by_name.values():
            if backup.facts.kind == "incr" and backup.state is not BackupState.UNFINISHED:
                self._place(backup)
        self._roots: dict[str, str] = {}
        for name in self._by_name:
            base = self._bases.get(name)
            self._roots[name] = name if base is None else self._roots.get(base.name, base.name)
        self._doubting = [each for each in self._by_name.values() if each.facts.doubts_bases]
        self._doubted = {
            self._roots[name]: each
            for name, each in self._by_name.items()
            if each.difference or each.facts.ends_chain
        }

    def _place(self, backup: BackupSummary) -> None:
        base = self.find_base(backup)
        if unreadable := self._unreadable.get(base.name if base else backup.facts.base):
            self._unreadable.setdefault(backup.name, unreadable)
        if base is None:
            self._orphans.add(backup.name)
            return
        self._bases[backup.name] = base
        if base.name in self._corrupt:
            self._corrupt[backup.name] = self._corrupt[base.name]
        if base.name in self._orphans:
            self._orphans.add(backup.name)
        if base.name in self._other_key:
            self._other_key[backup.name] = self._other_key[base.name]
        if (earlier := self._encrypted.get(base.name)) is not None:
            own = self._encrypted.setdefault(backup.name, earlier)
            if own.facts.key_check != earlier.facts.key_check:
                self._other_key[backup.name] = earlier

    def find_base(self, backup: BackupSummary) -> BackupSummary | None:
        """Search the repository for the backup on top of which an incremental backup was taken.

        `backup` may be unfinished. Return None if it is a full backup or if its base is missing.
        """
        facts = backup.facts
        if facts.kind != "incr":
            return None
        ending = self._ending.get(facts.base_end_ts or facts.start_ts, [])
        bases = [
            base for base in ending if _is_base(base, backup) and not _is_rekeyed(base, backup)
        ]
        if facts.trust is not Trust.UNAUTHENTICATED:
            bases = [base for base in bases if _is_proven_base(base, facts)]
        elif facts.base:
            named = [base for base in bases if _is_named(base, facts)]
            # Earlier releases matched by end timestamp alone, so their backups accept any base that
            # ends there.
            bases = named if named or facts.base_end_ts or facts.has_plain_pairs else bases
        return max(
            bases,
            key=lambda base: (_scope_fit(base.facts, facts), self._preference(base, facts.base)),
            default=None,
        )

    def _preference(
        self, base: BackupSummary, named: str = ""
    ) -> tuple[bool, bool, bool, bool, bool, float, bool, str]:
        """Rank `base` as a candidate for the base of an incremental backup; the highest rank wins.

        A complete backup with an intact, short chain ranks highest. `named` is the base name that
        the incremental backup recorded. It breaks ties between copies of one backup, because a copy
        under another name may have missing files.
        """
        return (
            base.is_complete and not base.is_unadopted,
            base.name not in self._orphans,
            base.name not in self._corrupt and base.name not in self._unreadable,
            not base.facts.is_lacking,
            base.facts.kind != "incr",
            base.created,
            base.name == named,
            base.name,
        )

    @property
    def is_local(self) -> bool:
        """Whether the repository is a directory, and not in an object store."""
        return self._where.startswith("local://")

    @property
    def oldest_first(self) -> tuple[BackupSummary, ...]:
        """All backups, oldest first; a base backup always precedes its dependents."""
        return tuple(self._by_name.values())

    @property
    def roots(self) -> tuple[ChainNode, ...]:
        """The backups that have no base in the repository, each with its tree of dependents.

        They are ordered oldest first. Besides full backups, they include incremental backups whose
        base is missing, and directories that are not usable backups.
        """
        children: dict[str, list[BackupSummary]] = {}
        for name, base in self._bases.items():
            children.setdefault(base.name, []).append(self._by_name[name])
        nodes: dict[str, ChainNode] = {}
        # Go newest first, because a base backup is never newer than its dependents.
        for backup in reversed(self._by_name.values()):
            child_nodes = tuple(nodes[child.name] for child in children.get(backup.name, ()))
            nodes[backup.name] = ChainNode(backup, backup.name in self._orphans, child_nodes)
        return tuple(nodes[name] for name in self._by_name if name not in self._bases)

    def is_orphan(self, backup: BackupSummary) -> bool:
        """Return whether a base backup is missing anywhere in the chain of `backup`."""
        return backup.name in self._orphans

    def access_problem(self, backup: BackupSummary) -> str:
        """Return which backup in the chain of `backup` cannot be read and why, or ""."""
        found = self._unreadable.get(backup.name)
        return "" if found is None else f"{found.name} cannot be read: {found.remark}"

    def needs_key_or_release(self, backup: BackupSummary) -> bool:
        """Return whether the metadata of a backup's chain needs another key or a newer bkctl."""
        found = self._unreadable.get(backup.name, backup)
        return found.has_unknown_format or found.state is BackupState.ENCRYPTED

    def key_of(self, backup: BackupSummary) -> str:
        """Return the fingerprint of the key that a restore of `backup` needs, or "" for none."""
        found = self._encrypted.get(backup.name)
        return "" if found is None else found.facts.key_check

    def base_problem(self, backup: BackupSummary) -> str:
        """Return why the base backups of `backup` cannot be used even if they are intact, or ""."""
        if problem := self.access_problem(backup):
            return f"its base backup {problem}"
        if self.is_orphan(backup):
            return "its base backup is missing"
        if (other := self._other_key.get(backup.name)) is not None:
            return f"its base backup {other.name} is encrypted with another key"
        return ""

    def problem(self, backup: BackupSummary) -> str:
        """Return the known reason why `backup` cannot be restored, or "" if there is none."""
        if (corrupt := self._corrupt.get(backup.name)) is not None:
            return f"{corrupt.name} is corrupt: {corrupt.damage}"
        if problem := self.access_problem(backup):
            return problem
        if self.is_orphan(backup):
            return f"the base backup of {backup.name} is missing"
        if (other := self._other_key.get(backup.name)) is not None:
            return f"{backup.name} and its base backup {other.name} have different encryption keys"
        return self._by_name.get(backup.name, backup).gap

    def difference(self, backup: BackupSummary) -> str:
        """Describe the wrong data that a restore of `backup` is known to have, or return ""."""
        found = (each for each in self.ancestry(backup) if each.difference)
        return next((f"backup {each.name}: {each.difference}" for each in found), "")

    def corrected_by(self, backup: BackupSummary) -> BackupSummary | None:
        """Return a later backup of the chain that found a difference which `backup` may have."""
        later = (each for each in self._doubting if each.name != backup.name)
        return next((e for e in later if backup.name in (b.name for b in self.ancestry(e))), None)

    def doubt(self, backup: BackupSummary) -> str:
        """Return why a restore of `backup` may have wrong data, or "".

        A difference can come from any base backup, so it counts for all that share its full backup.
        """
        if unadopted := next((each for each in self.ancestry(backup) if each.is_unadopted), None):
            return f"the chain of {backup.name} may have wrong data ({unadopted.remark})"
        if (found := self._doubted.get(self._roots.get(backup.name, ""))) is None:
            return ""
        why = found.difference or "a difference from TiKV's checksums was only partly examined"
        return f"the chain of {found.name} may have wrong data ({why})"

    def series(self, store_id: int | None = None) -> list[list[BackupSummary]]:
        """Group the published backups that cover the same data; each group is oldest first."""
        groups: dict[object, list[BackupSummary]] = {}
        for backup in self._by_name.values():
            is_published = backup.state in (BackupState.COMPLETE, BackupState.DAMAGED)
            if is_published and (store_id is None or backup.is_of(store_id)):
                groups.setdefault(series_key(backup), []).append(backup)
        return list(groups.values())

    def latest_of(self, backups: Iterable[BackupSummary]) -> BackupSummary | None:
        """Return the backup that `latest` means among backups of the same data, or None."""
        whole = [each for each in backups if each.is_whole]
        return max(whole, key=lambda e: (not e.facts.is_lacking, self._order(e)), default=None)

    def expected_of(self, oldest_first: Sequence[BackupSummary]) -> BackupSummary:
        """Return the backup that `latest` would select if corrupt backups were not skipped."""
        latest = self.latest_of(oldest_first)
        if latest is None:
            return oldest_first[-1]
        corrupt = (each for each in reversed(oldest_first) if each.has_corrupt_metadata)
        return next((each for each in corrupt if each.as_of > latest.as_of), latest)

    def base_of(self, backup: BackupSummary) -> BackupSummary | None:
        """Return the backup that an incremental backup directly depends on.

        Return None for a full backup, or if the base backup is missing.
        """
        return self._bases.get(backup.name)

    def chain_of(self, backup: BackupSummary) -> list[BackupSummary]:
        """Return the backup chain that ends with `backup`, in restore order.

        The chain may include corrupt backups. Raise UsageError if a base backup is missing, and
        DeniedError or ReadError if one cannot be read.
        """
        if unreadable := self._unreadable.get(backup.name):
            check_format(unreadable)
            raise (ReadError if unreadable.is_failing else DeniedError)(unreadable.remark)
        chain = list(self.ancestry(backup))[::-1]
        if backup.name in self._orphans:
            first = chain[0].facts
            wanted = first.base or f"that ends at {first.start_ts}"
            if first.br_tables is not None:
                wanted = f"of {first.br_tables.describe()} that ends at {first.start_ts}"
            named = self._by_name.get(first.base)
            if named is not None and named.is_complete:
                wanted += " (the backup that now has this name is a different one)"
            is_replaced = first.trust is Trust.AUTHENTICATED and (
                named is not None and named.state is not BackupState.UNFINISHED
            )
            raise (DamagedBackupError if is_replaced else UsageError)(
                f"{self._where}: backup {backup.name} needs the base backup {wanted}, which is "
                "missing. Copy it back into the repository, or take a new full backup"
            )
        return chain

    def ancestry(self, backup: BackupSummary | None) -> Iterator[BackupSummary]:
        """Yield `backup`, then the backup that it depends on, and so on back to the full backup.

        The sequence ends early if a backup is missing.
        """
        while backup is not None:
            yield backup
            backup = self._bases.get(backup.name)

    def look_up(self, name: str, *, store_id: int | None = None) -> BackupSummary:
        """Return the backup called `name`, even if it is unfinished or corrupt.

        For the name `latest`, do as `select` does. Raise UsageError if there is no such backup.
        """
        if name == LATEST:
            return self.select(store_id=store_id)
        backup = self._by_name.get(name)
        if backup is None:
            close = get_close_matches(name, self._by_name, 1)
            hint = f"did you mean {close[0]}?" if close else "run bkctl list to see the backups"
            raise MissingInputError(f"{self._where}: there is no backup {name!a}; {hint}").named(
                name
            )
        return backup

    def find(self, name: str, *, store_id: int | None = None) -> BackupSummary:
        """Return the backup called `name`; raise an error if it is unfinished or unreadable."""
        backup = self.look_up(name, store_id=store_id)
        check_format(backup)
        if backup.state is BackupState.UNREADABLE:
            raise StorageError(backup.remark)
        if backup.state is BackupState.UNFINISHED:
            started_by = f" (started by {backup.claimed_by})" if backup.claimed_by else ""
            raise UsageError(
                f"{self._where}: backup {name} is unfinished{started_by} and cannot be used; run "
                "bkctl list to see the backups"
            )
        return backup

    def store_state(self, backup: BackupSummary) -> int:
        """Return a number that orders backups that have the same committed transactions.

        The backup that was taken later, judging by the stores' RocksDB sequence numbers, gets the
        larger number.
        """
        return self._states.get(backup.name, 0)

    def select(
        self,
        ts: int | None = None,
        *,
        store_id: int | None = None,
        tables: TableFilter | None = None,
    ) -> BackupSummary:
        """Return the backup that the name `latest` means or, with the TSO `ts`, that `--at` means.

        All commands choose with this function. It prefers backups that have all keys, or at least
        the `tables`. Corruption recorded by a verification does not make it choose older data.
        `store_id` limits the choice to one store.

        Raise UsageError if there is no such backup or the choice is ambiguous, ReadError if the
        answer may be a backup that gives I/O errors, and DamagedBackupError if all backups have
        corrupt metadata.
        """
        chosen = self._select(ts, store_id, tables)
        for backup in self._failing(store_id):
            is_in_time = ts is None or (backup.facts.end_ts or 0) <= ts
            if is_in_time and not _is_superseded(backup, chosen):
                purpose = f"It may be the newest. To use the backup {chosen.name} instead"
                check_format(backup, Advice(purpose, {BACKUP_ARGUMENT: chosen.name}))
                raise ReadError(
                    f"backup {backup.name} may be the newest, but cannot be read: {backup.remark}. "
                    f"To use the backup {chosen.name} instead, specify its name"
                )
        return chosen

    def require_readable(self, store_id: int | None = None) -> None:
        """Raise ReadError if the newest backup of any data may need one that gives I/O errors."""
        if not (failing := self._failing(store_id)):
            return
        newest = list(filter(None, map(self.latest_of, self.series(store_id))))
        for backup in failing:
            own = backup.facts
            is_needed = any(self._unreadable.get(each.name) is backup for each in newest)
            is_replaced = any(
                _is_superseded(backup, each)
                and (not own.mode or own.tables == each.facts.tables)
                and own.store_id in (None, each.facts.store_id)
                for each in newest
            )
            if is_needed or not is_replaced:
                check_format(backup)
                raise ReadError(f"backup {self.access_problem(backup)}")

    def _failing(self, store_id: int | None) -> list[BackupSummary]:
        return [
            each
            for each in self._by_name.values()
            if each.is_failing
            and each.facts.mode != "log"
            and (store_id is None or each.facts.store_id in (None, store_id))
        ]

    def _select(
        self, ts: int | None, store_id: int | None, tables: TableFilter | None
    ) -> BackupSummary:
        complete = self._complete(store_id)
        if ts is None:
            return self._newest(complete, tables)
        not_after = [backup for backup in complete if (backup.facts.end_ts or 0) <= ts]
        if not not_after:
            ends = [backup.facts.end_ts or 0 for backup in complete]
            raise UsageError(
                f"{self._where}: no backup ends at {ts} ({format_ts(ts)}) or before it; "
                + (
                    f"the earliest ends at {min(ends)} ({format_ts(min(ends))}), so specify that "
                    "TSO or a later time"
                    if ends
                    else "no backup is complete"
                )
            )
        return self._newest(not_after, tables)

    def newest_first(self, is_wanted: Callable[[BackupSummary], bool]) -> list[BackupSummary]:
        """Return the complete backups that `is_wanted` accepts, newest first."""
        wanted = [backup for backup in self._by_name.values() if backup.is_whole]
        return sorted(filter(is_wanted, wanted), key=self._order, reverse=True)

    def _order(self, backup: BackupSummary) -> tuple[object, ...]:
        facts = backup.facts
        recency = facts.reach, self.store_state(backup), backup.as_of, facts.end_ts or 0
        return (
            *recency,
            len(facts.br_tables.tables if facts.br_tables else ()),
            self._preference(backup),
        )

    def _complete(self, store_id: int | None) -> list[BackupSummary]:
        complete = [backup for backup in self._by_name.values() if backup.is_whole]
        if not complete:
            partial = [name for name, backup in self._by_name.items() if backup.is_complete]
            if partial:
                raise UsageError(
                    f"{self._where}: the repository has no complete backup; to use the partial "
                    f"backup {partial[-1]}, specify it by name"
                )
            for backup in self._failing(store_id):
                check_format(backup)
            for backup in self._by_name.values():
                check_has_snapshot(self._where, backup)
                if backup.state is BackupState.DAMAGED:
                    raise DamagedBackupError(
                        f"{self._where}: the repository has no complete backup; backup "
                        f"{backup.name} is corrupt"
                    )
            remarks = (f"{e.name}: {e.remark}" for e in self._by_name.values() if e.remark)
            hint = "".join(f" ({each})" for each in islice(remarks, 1))
            raise UsageError(
                f"{self._where}: the repository has no complete backup{hint}; check the repository "
                "URL"
            )
        return complete if store_id is None else self._of_store(complete, store_id)

    def _of_store(self, backups: list[BackupSummary], store_id: int) -> list[BackupSummary]:
        found = [backup for backup in backups if backup.is_of(store_id)]
        if not found:
            known = sorted({backup.facts.store_id or 0 for backup in backups} - {0})
            hint = (
                f"it has backups of stores {', '.join(map(str, known[:8]))}"
                if known
                else "none of its backups records a store ID"
            )
            raise UsageError(
                f"{self._where}: the repository has no complete single-store backup of store "
                f"{store_id}; {hint}"
            )
        return found

    def _newest(self, backups: list[BackupSummary], tables: TableFilter | None) -> BackupSummary:
        backups = [each for each in backups if not each.is_clone] or backups
        backups = without_br_subsets([e for e in backups if has_tables(e, tables)] or backups)
        replaced = replaced_clusters(backups)
        backups = [each for each in backups if each.facts.cluster_id not in replaced]
        # A backup with missing data must not hide an older backup that has all of its data.
        backups = [each for each in backups if not each.facts.is_lacking] or backups
        rescaled = rescaled_series(backups)
        current = (each.facts for each in backups if series_key(each) not in rescaled)
        stores = {(facts.cluster_id, facts.store_id) for facts in current}
        known = sorted((cluster, store) for cluster, store in stores if cluster and store)
        if len(known) > 1:
            store_list = ", ".join(f"{store} of cluster {cluster}" for cluster, store in known[:4])
            store_id_option = (
                "with --store-id, or " if len({store for _, store in known}) > 1 else ""
            )
            raise AmbiguousChoiceError(
                self._where,
                "cannot choose the latest backup: the repository has backups of "
                f"several stores ({store_list}); choose one {store_id_option}by its name",
            )
        newest = max(backups, key=self._order)
        check_unambiguous(self._where, newest, backups)
        return newest


def check_format(backup: BackupSummary, advice: Advice | None = None) -> None:
    """Raise UnknownFormatError if this release does not know the format of `backup`."""
    if backup.has_unknown_format:
        values = {"backup": backup.name, "reason": backup.remark}
        Verdict().check([Notice(Kind.UNKNOWN_FORMAT, values, advice=advice)])


def check_has_snapshot(where: str, backup: BackupSummary) -> None:
    """Raise UsageError if a backup's data cannot be read as of a point in time.

    That is the case for a br log backup, which has only changes, and for a backup whose metadata
    cannot be decrypted.
    """
    check_format(backup)
    if backup.state is BackupState.UNREADABLE:
        raise StorageError(backup.remark)
    if backup.state is BackupState.ENCRYPTED:
        raise UsageError(
            f"{where}: cannot read the backup metadata: backup {backup.name} is {backup.remark}"
        )
    if backup.state is BackupState.LOG:
        raise UsageError(
            f"{where}: {backup.name} is a br log backup, which contains only changes. Apply it "
            "with br restore point, or specify a full or incremental backup"
        )


def _scope_fit(base: BackupFacts, facts: BackupFacts) -> tuple[int, bool]:
    """Rank how well the tables of a candidate base backup match those of an incremental backup.

    `base` describes the candidate, and `facts` the incremental backup. The fewer needed tables the
    candidate is missing, the higher its rank. On a tie, a candidate with the same databases or
    table filters as the incremental backup ranks higher.
    """
    tables, theirs = facts.br_tables, base.br_tables
    if tables is None:
        return -(theirs is not None), base.tables == facts.tables
    if theirs is None:
        return -len(tables.tables) * bool(base.tables), False
    ids = theirs.physical_ids
    missing = sum(table.id not in ids for table in tables.tables_needing_base())
    return -missing, theirs.databases == tables.databases


def _age_order(backup: BackupSummary) -> tuple[bool, int, int, float, str]:
    """Return a sort key that puts backups oldest first, and those without timestamps last.

    An incremental backup with an empty time range (A, A] sorts after all others that end at A.
    """
    facts = backup.facts
    return (
        facts.end_ts is None,
        facts.end_ts or 0,
        facts.start_ts or 0,
        backup.created,
        backup.name,
    )


def _is_base(base: BackupSummary, backup: BackupSummary) -> bool:
    """Return whether the incremental backup `backup` could have been taken on top of `base`.

    `base` must be finished, older, and of the same cluster, store and keys. It may have lost keys
    only if `backup` is the temporary backup that `--fill-from` creates to supply them. The caller
    has already checked that `base` ends where `backup` starts.
    """
    one, other = base.facts, backup.facts
    return (
        base.state is not BackupState.UNFINISHED
        and (not one.is_partial or _is_fill_of(other, one))
        and one.mode == other.mode
        and _is_older(one, other)
        and _agree(one.cluster_id, other.cluster_id)
        and _agree(one.store_id, other.store_id)
        and _agree(one.window, other.window)
        # A backup that names no base was not compared with one of other tables.
        and bool(other.base or other.br_tables or one.tables == other.tables)
        and (not (one.br_tables and other.br_tables) or other.br_tables.can_follow(one.br_tables))
        and (one.mode != "raw" or (one.cf or "default") == (other.cf or "default"))
    )


def _is_fill_of(facts: BackupFacts, base: BackupFacts) -> bool:
    """Return whether `facts` describes the temporary backup that fills the lost keys of `base`."""
    return facts.start_ts == facts.end_ts and facts.base_sha256 == base.sha256 != b""


def _is_rekeyed(base: BackupSummary, backup: BackupSummary) -> bool:
    """Return whether `base` is a merge with another key than that of `backup`.

    It cannot replace the chain that it was merged from, because a chain has one key.
    """
    keys = {base.key_check, backup.key_check} - {""}
    return bool(base.facts.merged_sha256) and len(keys) > 1


def _is_proven_base(base: BackupSummary, facts: BackupFacts) -> bool:
    """Return whether the backup with an HMAC that `facts` describes accepts `base`.

    Names prove nothing, and neither does the claim of a backup without an HMAC to be a merge.
    """
    own = base.facts
    if not base.is_complete:  # Its hash is unknown, and every read of it fails.
        return facts.base in ("", base.name, *own.same_as)
    if not facts.base_sha256:
        return not base.is_unadopted and (not facts.base or _is_named(base, facts))
    stands_in = own.trust is facts.trust and own.merged_sha256 == facts.base_sha256
    return own.sha256 == facts.base_sha256 or stands_in


def _is_named(base: BackupSummary, facts: BackupFacts) -> bool:
    """Return whether `base` is the backup that an incremental backup names as its base.

    `facts` describes the incremental backup. The name must match, and so must the backupmeta hash
    if it is known. If a chain ending in the named backup was merged into one backup, that merged
    backup matches too.
    """
    own = base.facts
    if facts.base not in (base.name, *own.same_as):
        return False
    # Earlier releases did not record these hashes.
    is_known = bool(own.merged_sha256 if own.is_merged else own.sha256)
    return not (is_known and facts.base_sha256) or facts.base_sha256 in (
        own.sha256,
        own.merged_sha256,
    )


def _is_older(base: BackupFacts, facts: BackupFacts) -> bool:
    """Return whether a candidate base backup is older than an incremental backup.

    `base` describes the candidate, and `facts` the incremental backup. Requiring this of every base
    backup prevents cycles in a backup chain.
    """
    end_ts, start_ts = base.end_ts or 0, facts.start_ts or 0
    if facts.end_ts is None or end_ts < facts.end_ts:
        return base.kind != "incr" or (base.start_ts or 0) < end_ts
    is_empty = start_ts == facts.end_ts == end_ts
    return is_empty and (base.kind != "incr" or (base.start_ts or 0) < end_ts)


def _agree(one: object, other: object) -> bool:
    return one is None or other is None or one == other


def _is_superseded(unreadable: BackupSummary, other: BackupSummary) -> bool:
    """Return whether what is known of an unreadable backup shows that `other` is newer."""
    if unreadable.facts.end_ts:
        return unreadable.facts.end_ts < (other.facts.end_ts or 0)
    return other.facts.base == unreadable.name or 0 < unreadable.created < other.created
