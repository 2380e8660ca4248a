"""Read the catalog of a repository: a summary of every backup in it.

URL/<name>/backupmeta ...   a repository; each directory is a finished or unfinished backup
URL/backupmeta ...          a single backup, as br writes it, named after its directory
                            or bucket
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import DamagedBackupError, OutageError, ReadError, StorageError, UsageError
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.backupmeta.names import (
    CACHE_FOLDER,
    CHECKS_FOLDER,
    LATEST,
    LOCKS_FOLDER,
    META_NAME,
    REPORT_NAME,
    REPOSITORY_LOCK_NAME,
    is_backup_name,
)
from bkctl.repository.catalog.adoption import Adoptions, read_adoptions
from bkctl.repository.catalog.cache import remove_unused
from bkctl.repository.catalog.chain import Chains, check_has_snapshot
from bkctl.repository.catalog.checks import CheckRecords, FindingKind, OpenFinding, same_backupmeta
from bkctl.repository.catalog.clones import has_taken_over, is_marked, with_clones_marked
from bkctl.repository.catalog.entries.summarize import summarize, summarize_unreadable
from bkctl.repository.catalog.entries.summary import (
    BackupFacts,
    BackupState,
    BackupSummary,
    damaged,
)
from bkctl.repository.catalog.latest import (
    cluster_warnings,
    has_tables,
    recovery_point_warnings,
    scope_warnings,
    series_key,
)
from bkctl.storage.base import DeniedError, ObjectInfo, Storage, UnavailableError, read_many
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Message, Notice

if TYPE_CHECKING:
    from bkctl.tidb.table_filter import TableFilter

_UNNAMED = "backup"
# These limits keep a catalog and its formatted output within 100 MiB of memory.
MAX_FOLDERS = 30_000
MAX_TEXTS = 4 << 20


class RootBackupDir(BackupDir):
    """A backup stored directly at the storage URL instead of in a subdirectory."""

    def object_name(self, file_name: str) -> str:
        """Return the storage object name of a backup file, which here is the file name itself."""
        return file_name

    def list_files(self) -> tuple[ObjectInfo, ...]:
        """List all objects in the storage except repository locks and the cache."""
        locks = (REPOSITORY_LOCK_NAME, f"{LOCKS_FOLDER}/", f"{CACHE_FOLDER}/")
        return tuple(info for info in self._storage.list() if not info.name.startswith(locks))


class Catalog(Struct, frozen=True):
    """The list of a repository's backups, sorted by name, with the dependencies between them.

    `url` is the repository URL, in a form that is safe to display. `checks_error`, unless empty,
    says why the stored verification results cannot be read, and `suspects` then names the backups
    that may have findings. `clones` are the markers of `bkctl.repository.catalog.clones`,
    and `adopted` has the entries of the records of `bkctl.repository.catalog.adoption`.
    """

    url: str
    backups: tuple[BackupSummary, ...]
    chains: Chains
    checks_error: str = ""
    suspects: frozenset[str] = frozenset()
    clones: frozenset[str] = frozenset()
    adopted: frozenset[str] = frozenset()

    @classmethod
    def of(cls, url: str, backups: Iterable[BackupSummary]) -> Catalog:
        """Build the catalog of the repository at `url` from the summaries of its backups."""
        by_name = tuple(sorted(backups, key=lambda backup: backup.name))
        return cls(url, by_name, Chains(url, by_name))

    @property
    def adoptions(self) -> Adoptions:
        """Which backups without an HMAC are adopted."""
        return Adoptions(self.backups, self.adopted)

    @property
    def renamed(self) -> tuple[BackupSummary, ...]:
        """The backups that have findings under an earlier name."""
        return tuple(backup for backup in self.backups if backup.former_subjects)

    @property
    def key_warnings(self) -> tuple[str, ...]:
        """Warnings about br's backups whose metadata cannot be decrypted."""
        return tuple(
            str(_unread(each)) for each in self.backups if each.state is BackupState.ENCRYPTED
        )

    @property
    def access_warnings(self) -> tuple[str, ...]:
        """Warnings about the parts of the repository that this user cannot read."""
        return self.access_warnings_beside("")

    def access_warnings_beside(self, told: str) -> tuple[str, ...]:
        """Return one access warning for each cause that the message `told` does not name."""
        found = [
            str(_unread(each))
            for each in self.backups
            if each.state is BackupState.UNREADABLE
            and each.remark not in told
            and each.name not in self.suspects
        ]
        if self.checks_error not in told:
            found.append(f"the findings of earlier checks are unknown: {self.checks_error}")
        return tuple(found)

    def updated(self, backups: Iterable[BackupSummary]) -> Catalog:
        """Return a copy of the catalog in which `backups` replace the entries of the same name."""
        by_name = {each.name: each for each in (*self.backups, *backups)}
        return replace(
            Catalog.of(self.url, by_name.values()),
            checks_error=self.checks_error,
            suspects=self.suspects,
            clones=self.clones,
            adopted=self.adopted,
        )

    def without_suspects(self) -> Catalog:
        """Return a catalog in which a backup is unreadable if its findings are."""
        if not self.suspects:
            return self
        remark = f"its findings are unknown: {self.checks_error}"
        return self.updated(
            replace(each, state=BackupState.UNREADABLE, remark=remark, is_failing=True)
            for each in self.backups
            if each.name in self.suspects
        )

    def of_store(self, store_id: int) -> Catalog:
        """Return a catalog of only the single-store backups of `store_id` and their bases."""
        found: dict[str, BackupSummary] = {}
        for backup in self.backups:
            line = self.chains.ancestry(backup) if backup.is_of(store_id) else ()
            found |= {each.name: each for each in line}
        return Catalog.of(self.url, found.values())

    def resolve(
        self,
        name: str | None = None,
        at: int | None = None,
        *,
        store_id: int | None = None,
        tables: TableFilter | None = None,
    ) -> list[BackupSummary]:
        """Choose the backup to restore, and return it together with the base backups that it needs.

        The backup is chosen by `name`, or else by `Chains.select`.

        The result is in restore order, and may include corrupt backups. Raise UsageError if a
        needed backup is missing, and DamagedBackupError if backups have swapped names.
        """
        if at is None and name and name != LATEST:
            backup = self.chains.find(name)
            self.check_name(name, backup.facts.published_as)
        else:
            backup = self.chains.select(at, store_id=store_id, tables=tables)
        check_has_snapshot(self.url, backup)
        return self.chains.chain_of(backup)

    def check_name(self, name: str, published_as: str) -> None:
        """Raise DamagedBackupError if a renamed backup has taken the name of another one."""
        for other in self.backups if published_as not in ("", name) else ():
            if other.facts.published_as == name:
                raise DamagedBackupError(
                    f"{self.url}: backup {name} was published as {published_as}, and the backup "
                    f"that was published as {name} is now named {other.name}",
                    remedy="Find out who has swapped them, and rename them back",
                )

    def choice_warnings(
        self,
        chosen: BackupSummary,
        name: str | None = None,
        at: int | None = None,
        *,
        store_id: int | None = None,
        tables: TableFilter | None = None,
    ) -> tuple[Message, ...]:
        """Return warnings about `chosen`; for a named one, only about itself and access.

        The warnings name its known corruption, backups that cannot be read, backups of other data,
        and later backups with an earlier recovery point.
        """
        clone = (
            (f"backup {chosen.name} is of a clone or a replaced cluster; check that you mean it",)
            if chosen.is_clone
            else ()
        )
        own = *clone, *chosen.clock_warnings, *self.report_warnings(chosen)
        if name not in (None, LATEST):
            return *own, *self.access_warnings
        candidates = [
            backup
            for backup in self.chains.oldest_first
            if backup.is_whole
            and backup.is_clone == chosen.is_clone
            and backup.facts.mode == chosen.facts.mode
            and (store_id is None or backup.is_of(store_id))
            and (backup.facts.end_ts or 0) <= (at or MAX_TS)
        ]
        is_enough = tables is not None and chosen.facts.tables and has_tables(chosen, tables)
        skipped = tuple(self.skipped(chosen, at, store_id=store_id))
        unread = *self.key_warnings, *self.access_warnings
        return (
            *skipped,
            *own,
            *self._damage_warnings(chosen, candidates),
            *(() if is_enough else scope_warnings(chosen, candidates)),
            *recovery_point_warnings(chosen, candidates),
            *cluster_warnings(chosen, candidates),
            *(each for each in unread if each not in map(str, skipped)),
        )

    def findings_lost_with(self, removed: Collection[str]) -> dict[str, list[OpenFinding]]:
        """Return, by subject, what only the `removed` backups record against the others."""
        sources = {each.facts.sha256: each for each in self.backups if each.facts.sha256}
        found: dict[str, list[OpenFinding]] = {}
        for backup in (each for each in self.backups if each.name not in removed):
            line = self.chains.ancestry(sources.get(backup.facts.merged_sha256))
            is_heir = any(each.name in removed for each in line)
            own = [each for each in backup.findings if is_heir and each.is_difference]
            if (later := self.chains.corrected_by(backup)) and later.name in removed:
                own.append(finding_by(later))
            if own:
                found[backup.subject] = own
        return found

    def report_warnings(self, chosen: BackupSummary) -> Iterator[Message]:
        """Yield a warning for each report in a backup's chain that is corrupt."""
        for each in self.chains.ancestry(chosen):
            if each.facts.is_salvaged and each.facts.trust is Trust.AUTHENTICATED:
                yield Notice(Kind.LOST_REPORT, {"backup": each.name})
            elif each.report_damage:
                yield f"backup {each.name}: {each.report_damage}"
            elif each.facts.is_salvaged:
                yield f"backup {each.name}: {REPORT_NAME} is corrupt, so only a part of it is used"

    def _damage_warnings(
        self, chosen: BackupSummary, candidates: Sequence[BackupSummary]
    ) -> Iterator[str]:
        chains, key = self.chains, series_key(chosen)
        if any(e.is_complete and e.findings and e.damage for e in chains.ancestry(chosen)):
            intact = chains.latest_of(
                each for each in candidates if series_key(each) == key and not chains.problem(each)
            )
            advice = f". The newest backup without known damage is {intact.name}" if intact else ""
            yield f"an earlier check found that backup {chains.problem(chosen)}{advice}"

    def skipped(
        self, chosen: BackupSummary, at: int | None = None, *, store_id: int | None = None
    ) -> Iterator[Notice]:
        """Yield a notice for each backup that `latest` or `at` may have meant instead of `chosen`.

        These are corrupt or unreadable backups that may be newer, and those of a recent clone.
        """
        chain = {each.name for each in self.chains.ancestry(chosen)}
        for each in (each for each in self.backups if each.name not in chain):
            may_be_newer = _may_be_newer(each, chosen, at, store_id)
            if each.is_unadopted:
                if may_be_newer and not _has_less(each, chosen):
                    values = {"backup": each.name, "reason": each.remark}
                    yield Notice(Kind.SKIPPED_UNADOPTED, values)
            elif each.has_corrupt_metadata and (each.is_forged or may_be_newer):
                yield Notice(Kind.SKIPPED_CORRUPT, {"backup": each.name})
            elif (
                each.state in (BackupState.UNREADABLE, BackupState.ENCRYPTED)
                and may_be_newer
                and (each.facts.end_ts or not 0 < each.created < chosen.created)
            ):
                yield _unread(each)
        yield from self.recent_clone(chosen, at)

    def recent_clone(self, chosen: BackupSummary, at: int | None = None) -> Iterator[Notice]:
        """Yield a notice if it is too early to tell which of two clusters owns the repository."""
        earlier = [e for e in self.chains.oldest_first if e.is_whole and e.as_of <= (at or MAX_TS)]
        if clone := next((each for each in reversed(earlier) if each.is_clone), None):
            since = (each for each in earlier if each.as_of > clone.as_of)
            if not (chosen.is_clone or has_taken_over(since)):
                yield Notice(Kind.SKIPPED_CLONE, {"chosen": chosen.name, "backup": clone.name})


def _unread(backup: BackupSummary) -> Notice:
    is_encrypted = backup.state is BackupState.ENCRYPTED
    kind = Kind.SKIPPED_ENCRYPTED if is_encrypted else Kind.SKIPPED_UNREADABLE
    return Notice(kind, {"backup": backup.name, "reason": backup.remark})


def _has_less(backup: BackupSummary, chosen: BackupSummary) -> bool:
    """Return whether `latest` would prefer `chosen` in any case, for having all data."""
    return chosen.facts.scope.is_unlimited and not backup.facts.scope.is_unlimited


def finding_by(later: BackupSummary) -> OpenFinding:
    """Return the finding that stands for a backup which doubts its bases, where that is absent."""
    message = (
        f"the later backup {later.name} has found that their chain differed from TiKV, and no "
        "import explains that"
    )
    return OpenFinding(FindingKind.STORE, message, later.created, is_undecided=True)


def _may_be_newer(
    backup: BackupSummary, chosen: BackupSummary, at: int | None, store_id: int | None
) -> bool:
    end_ts = backup.facts.end_ts
    is_later = end_ts is None or (chosen.facts.end_ts or 0) < end_ts <= (at or MAX_TS)
    return is_later and (store_id is None or backup.facts.store_id in (None, store_id))


def read_catalog(
    storage: Storage,
    *,
    to_show: bool = False,
    fills_cache: bool = False,
    trusts_cache: bool = False,
    may_be_brief: bool = False,
) -> Catalog:
    """List the backups of a repository and read a summary of each.

    A corrupt backup is listed and marked as corrupt. Directories with invalid backup names are
    skipped. Raise StorageError if the storage fails or does not exist, and UsageError if the
    repository has more than `MAX_FOLDERS` directories.

    A backup that is refused or gives I/O errors is listed with the reason. With `to_show`, other
    storage errors are listed in the same way instead of raised, unless no directory can be read.
    Such a catalog is only suitable for display. Only writers pass `fills_cache`.

    Credentials that cannot change a backup can still forge the cache, so only listings and the
    scheduled commands, which run with those credentials, may rely on one that `trusts_cache`.
    The others can have large backups summarized briefly; see `read_catalog_for`.
    """
    names = storage.list_folders()
    folders = [BackupDir(storage, name) for name in names if is_backup_name(name)]
    is_single = storage.stat(META_NAME) is not None
    if is_single:
        # Next to a backupmeta, directories usually hold that backup's files, one directory per
        # store.
        folders = [folder for folder in folders if folder.is_complete()]
        folders.append(RootBackupDir(storage, root_name(storage)))
    if len(folders) > MAX_FOLDERS:
        raise UsageError(
            f"{storage.url}: cannot list the repository: it has {len(folders)} directories, and "
            f"the limit is {MAX_FOLDERS}. Specify the URL of a subdirectory"
        )
    summaries = _Summaries(
        partial(
            summarize,
            storage,
            fills_cache=fills_cache,
            trusts_cache=trusts_cache,
            may_be_brief=may_be_brief,
        )
    )
    backups = read_many(
        summaries.summarize_or_report if to_show else summaries.summarize_or_raise, folders
    )
    failed = (e.name in summaries.failures and not e.has_unknown_format for e in backups)
    if to_show and backups and all(failed):
        raise summaries.failures[backups[0].name]
    backups = _with_known_scopes(backups)
    skipped = summaries.failures.keys()
    try:
        findings = CheckRecords(storage).all_findings(skipped) if CHECKS_FOLDER in names else {}
        clones = CheckRecords(storage).clones() if CHECKS_FOLDER in names else frozenset()
        adopted = frozenset(read_adoptions(storage, backups) if CHECKS_FOLDER in names else ())
    except (UnavailableError, ReadError) as e:
        if isinstance(e, OutageError) and not to_show:
            raise
        backups = list(map(Adoptions(backups).marked, backups))
        suspects = _suspects(storage, [each for each in backups if each.is_complete])
        return replace(Catalog.of(storage.url, backups), checks_error=str(e), suspects=suspects)
    backups = list(map(Adoptions(backups, adopted).marked, backups))
    if all(is_marked(clones, e.facts.cluster_id, e.sites) for e in backups if e.is_whole):
        clones = frozenset()  # The original's backups are gone, so the repository is the clone's.
    marked = with_clones_marked(clones, list(_with_findings(backups, findings)))
    return _with_inherited(replace(Catalog.of(storage.url, marked), clones=clones, adopted=adopted))


def _with_known_scopes(backups: Sequence[BackupSummary]) -> list[BackupSummary]:
    """Give backups with a hidden scope that of the earlier format's backups of their series."""
    known = {e.facts.short_hash: e.facts for e in backups if e.facts.trust is Trust.UNAUTHENTICATED}
    peers = {
        each.facts.series: known[peer]
        for each in backups
        if each.facts.is_scope_hidden
        for peer in each.facts.series_peers
        if peer in known
    }

    def with_scope(backup: BackupSummary) -> BackupSummary:
        if not backup.facts.is_scope_hidden or (peer := peers.get(backup.facts.series)) is None:
            return backup
        facts = replace(backup.facts, window=peer.window, filter_rules=peer.filter_rules)
        return replace(backup, facts=replace(facts, is_scope_hidden=False))

    return list(map(with_scope, backups))


def _with_inherited(catalog: Catalog) -> Catalog:
    """Give each merged backup the differences that were found in its sources after the merge."""
    sources = {each.facts.sha256: each for each in catalog.backups if each.facts.sha256}
    merged: dict[str, BackupSummary] = {}
    for backup in catalog.chains.oldest_first:  # A source can be a merged backup too.
        line = catalog.chains.ancestry(sources.get(backup.facts.merged_sha256))
        known = (merged.get(each.name, each) for each in line)
        found = tuple(e for own in known for e in own.findings if e.is_difference)
        if found and not backup.difference:
            merged[backup.name] = replace(backup, findings=backup.findings + found)
    return catalog.updated(merged.values()) if merged else catalog


def read_catalog_for(
    storage: Storage, choose: Callable[[Catalog], Iterable[BackupSummary]]
) -> Catalog:
    """Read a catalog without the cache, and with all metadata only of the backups to be used.

    `choose` returns those, and is called again until none of them has turned out to be corrupt.
    """
    catalog = read_catalog(storage, may_be_brief=True)
    summaries = _Summaries(partial(summarize, storage, trusts_cache=False))

    def in_full(brief: BackupSummary) -> BackupSummary:
        found = summaries.summarize_or_raise(BackupDir(storage, brief.name))
        found = replace(found, findings=brief.findings, former_subjects=brief.former_subjects)
        return replace(found, is_clone=brief.is_clone)

    while briefs := {each.name: each for each in choose(catalog) if each.is_brief}:
        catalog = catalog.updated(read_many(in_full, briefs.values()))
        catalog = catalog.updated(map(catalog.adoptions.marked, catalog.backups))
    return catalog


def matches_metadata(storage: Storage, backups: Iterable[BackupSummary]) -> bool:
    """Return whether the summaries that may be from the cache say what the backups' files say."""

    def matches(backup: BackupSummary) -> bool:
        own = summarize(storage, BackupDir(storage, backup.name), trusts_cache=False)
        return own.facts == backup.facts

    return all(read_many(matches, (each for each in backups if each.fingerprint)))


def _suspects(storage: Storage, backups: Sequence[BackupSummary]) -> frozenset[str]:
    """Return the names of the backups that may have findings, without reading the findings."""
    try:
        subjects = CheckRecords(storage).subjects_with_findings()
    except DeniedError:
        return frozenset()  # This user never gets findings, and every command warns of that.
    except (UnavailableError, ReadError):
        return frozenset(each.name for each in backups)
    return frozenset(
        e.name for e in backups if any(same_backupmeta(e.subject, s) for s in subjects)
    )


def _with_findings(
    backups: Sequence[BackupSummary], findings: Mapping[str, tuple[OpenFinding, ...]]
) -> Iterator[BackupSummary]:
    """Add to each backup its findings, including those that were recorded under an earlier name."""
    unclaimed = sorted(findings.keys() - {each.subject for each in backups})
    for backup in backups:
        former = tuple(each for each in unclaimed if same_backupmeta(backup.subject, each))
        own = tuple(e for subject in (backup.subject, *former) for e in findings.get(subject, ()))
        yield replace(backup, findings=own, former_subjects=former)


def clean_cache(storage: Storage) -> None:
    """Make the repository's cache match its backups, after some have been deleted."""
    with suppress(StorageError):  # The deletions have succeeded, and the next run tries again.
        if CACHE_FOLDER in storage.list_folders():
            backups = read_catalog(storage, fills_cache=True, trusts_cache=True).backups
            series = {each.facts.lists_folder for each in backups}
            remove_unused(storage, [each.name for each in backups], series)


def backup_folders(storage: Storage) -> list[str]:
    """Return the names of the repository's directories that are valid backup names."""
    return [name for name in storage.list_folders() if is_backup_name(name)]


class _Summaries:
    """Summarizes backup directories and limits the total memory used by their text fields."""

    def __init__(self, read: Callable[[BackupDir], BackupSummary]) -> None:
        self._read = read
        self._bytes_left = MAX_TEXTS
        self._lock = threading.Lock()
        self.failures: dict[str, StorageError] = {}

    def summarize_or_raise(self, folder: BackupDir) -> BackupSummary:
        """Summarize a backup directory. Raise StorageError if the storage fails."""
        try:
            summary = self._read(folder)
        except OutageError:
            raise
        except (DeniedError, ReadError) as e:
            self.failures[folder.name] = e
            summary = summarize_unreadable(folder, e)
        with self._lock:
            self._bytes_left -= summary.weight
            fits = self._bytes_left >= 0
        if fits:
            return summary
        if summary.state is BackupState.UNREADABLE:
            return replace(summary, claim=None, facts=BackupFacts())
        return damaged(
            folder.name,
            (
                "cannot list this backup: the text fields of its metadata exceed the memory "
                "limit for listing the repository"
            ),
        )

    def summarize_or_report(self, folder: BackupDir) -> BackupSummary:
        """Summarize a backup directory; a storage error is put in the summary, not raised."""
        try:
            return self.summarize_or_raise(folder)
        except StorageError as e:
            self.failures[folder.name] = e
            found = damaged(folder.name, str(e))
            is_unavailable = isinstance(e, UnavailableError | OutageError)
            return replace(found, state=BackupState.UNREADABLE) if is_unavailable else found


def open_backup(storage: Storage, name: str) -> BackupDir:
    """Return the directory of the backup called `name`; raise UsageError for an invalid name."""
    if name == root_name(storage) and storage.stat(META_NAME) is not None:
        return RootBackupDir(storage, name)
    return BackupDir(storage, name)


def open_summarized(storage: Storage, backup: BackupSummary) -> BackupDir:
    """Return a backup's directory as its summary saw it: without the key, if that does not fit."""
    backup_dir = open_backup(storage, backup.name)
    return backup_dir.without_key() if backup.facts.trust is Trust.PUBLIC else backup_dir


def root_name(storage: Storage) -> str:
    """Return the name to use for a backup stored directly at the storage URL, as br stores it.

    The name is that of the URL's last directory, or of its bucket.
    """
    scheme, _, place = storage.url.partition("://")
    if scheme != "local":
        parts = urlsplit(storage.url)
        place = f"{parts.netloc}{parts.path}"
    name = place.rstrip("/").rpartition("/")[2]
    return name if is_backup_name(name) else _UNNAMED
