"""Plan a restore: select the backups, and the files or parts of files to fetch from them."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path

from msgspec import Struct, field
from msgspec.structs import replace

from bkctl.errors import Advice, CorruptionError, DamagedBackupError, UsageError
from bkctl.keys import ALL_KEYS, NO_KEYS, KeyRange, KeySet
from bkctl.maintain.fetch.download import FetchSettings, PlannedFile, plan_parts
from bkctl.process.folders import PrivateFolder
from bkctl.regions.keyspace import Keyspace
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.catalog.chain_coverage import ChainHole
from bkctl.repository.catalog.entries.file_stats import file_column_family
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.latest import later_clusters
from bkctl.repository.catalog.listing import read_catalog_for
from bkctl.repository.catalog.loaded_chain import LoadedBackup, LoadedChain
from bkctl.repository.catalog.restorability.restore_checks import gap_refusal, partial_refusal
from bkctl.repository.read.backup_reader import BackupSnapshot, pairs_of_chain
from bkctl.repository.read.chain_damage import ChainDamage, chain_damage, keys_to_take
from bkctl.repository.read.chain_reader import BackupChoice, ChainReader
from bkctl.repository.read.chain_salvage import ChainSalvage
from bkctl.repository.read.gate import ReadGate
from bkctl.repository.read.lost_keys import Loss, losses_within
from bkctl.repository.read.repaired_chain import Repairs, Replacement
from bkctl.repository.read.table_key_ranges import keys_of_tables, tables_at_end, tables_named_in
from bkctl.storage.base import Storage
from bkctl.storage.url import open_storage
from bkctl.store.datadir.store_ident import has_plain_keys
from bkctl.tidb.accounts.model import AccountName
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import META_KEYS, SCHEMA_KEYS
from bkctl.verdict.decision import Verdict, way_out
from bkctl.verdict.kinds import Flag
from bkctl.verdict.notice import Message, Notice
from bkctl.verify.files.chain import load_checked_chain
from bkctl.verify.files.file import DEFAULT, WRITE, Finding


class RestoreRequest(Struct, frozen=True):
    """The options of a restore: which backup to restore, which of its keys, and where to.

    - `target`: the directory to restore into, which must be missing or empty.
    - `update`: `target` may also hold an earlier restore of the same backup chain.
    - `keys`: the range of raw user keys to restore.
    - `tables`: restore only the rows and indexes of these tables.
    - `allow_gaps`: if the backup chain has gaps, restore its complete key ranges.
    - `partial`: permit a backup of a corrupt store, in which keys are missing.
    - `skips_damaged`: restore what survives in corrupt files.
    - `replay_seconds`: how long it took to apply a log backup.
    - `verdict`: raises or records the refusals that `--overrule` can overrule.
    - `tell_of_choice`: gets the warnings about the choice of the backup,
      before anything is written.
    - `accounts`: those that the command restores after the tables.
    """

    backup: BackupChoice
    target: Path
    update: bool = False
    keys: KeyRange = KeyRange(b"", b"")
    tables: TableFilter | None = None
    fetching: FetchSettings = FetchSettings()
    allow_gaps: bool = False
    partial: bool = False
    skips_damaged: bool = False
    replay_seconds: float = 0.0
    verdict: Verdict = field(default_factory=Verdict)
    tell_of_choice: Callable[[Sequence[Message]], None] = lambda warnings: None
    accounts: tuple[AccountName, ...] = ()

    def started_at(self) -> float:
        """Return the monotonic time that counts as the start, if the restore starts now."""
        return time.monotonic() - self.replay_seconds


class RestorePlan(Struct, frozen=True):
    """The backups and files that a restore will read, and the problems found while planning.

    - `chain`, `files`: the backups and their SST files, in the order of restoring.
    - `left_out`: the number of files that have none of the requested keys.
    - `findings`: corruption found in the backups.
    - `holes`: the key ranges for which the backup chain is incomplete.
    - `uncovered`: the key ranges that the chain never covered. Those that its table filter
      excluded count only if the restore's own filter selects them, and no system table does.
    - `limited_to`: the key range that the backups were limited to, if any.
    - `is_held`: the target directory is already up to date.
    - `warnings`: messages about other backups that were skipped in favor of this chain.
    - `lost`, `damage`: with `--skip-damaged`, the keys that cannot be restored or whose changes a
      damaged log may lack, and messages about the damaged files.
    - `requested`: the keys to restore.
    - `losses`: all known damage of the chain, also outside those keys.
    - `loaded`, `repairs`: the chain as it is read, and what replaces its damaged files.
    - `schemas`: the same chain, without TiDB's meta keys if backupmeta has better schemas.
    - `gate`: the gate that has admitted the chain.
    - `successors`: the IDs of the clusters that have followed the backup's in the repository.
    """

    chain: tuple[BackupSummary, ...]
    files: tuple[PlannedFile, ...]
    left_out: int
    findings: tuple[Finding, ...]
    loaded: LoadedChain
    schemas: LoadedChain
    holes: tuple[ChainHole, ...] = ()
    uncovered: KeySet = NO_KEYS
    limited_to: KeyRange | None = None
    is_held: bool = False
    warnings: tuple[Message, ...] = ()
    lost: tuple[Loss, ...] = ()
    damage: tuple[str, ...] = ()
    requested: KeySet = ALL_KEYS
    losses: ChainDamage = ChainDamage()
    repairs: Repairs | None = None
    gate: ReadGate = field(default_factory=ReadGate)
    successors: frozenset[int] = frozenset()

    @property
    def listed_damage(self) -> ChainDamage:
        """The backup chain's damage within the requested keys and TiDB's schema keys."""
        return self.losses.within(self.requested | SCHEMA_KEYS)

    @property
    def keyspaces(self) -> tuple[Keyspace, ...]:
        """The recorded API V2 keyspaces within the requested keys."""
        return self.loaded.keyspaces_within(self.requested)

    @property
    def is_inexact(self) -> bool:
        """Whether any requested keys are missing, uncertain or older than the backup.

        The gaps in a log backup that `--allow-gaps` accepts do not count.
        """
        damage = self.losses.within(self.requested)
        has_gaps = bool(self.holes or self.uncovered) and not self.loaded.is_temporary
        return self.differs_from_backup or has_gaps or bool(damage.lost or damage.uncertain)

    @property
    def differs_from_backup(self) -> bool:
        """Whether keys that the backup had are lost, or keys are taken from an older backup."""
        return bool(self.lost or self.listed_damage.older)

    @property
    def end_ts(self) -> int:
        """The TSO as of which the data is restored: the end timestamp of the newest backup."""
        return self.chain[-1].facts.end_ts or 0

    @property
    def size(self) -> int:
        """The total stored size of the files to fetch, in bytes."""
        return sum(planned.file.size for planned in self.files)

    @property
    def partial(self) -> int:
        """The number of files of which only some keys are restored."""
        return sum(planned.window is not None for planned in self.files)


@contextmanager
def planning(request: RestoreRequest) -> Iterator[tuple[Storage, RestorePlan]]:
    """Yield the open repository and the plan, whose repaired files exist until the block ends."""
    work_dir = request.fetching.work_dir
    with open_storage(request.backup.storage) as storage:
        repairs = PrivateFolder("bkctl-salvage-", work_dir) if request.skips_damaged else None
        with repairs or nullcontext() as salvage_dir:
            yield storage, make_restore_plan(request, storage, salvage_dir)


def make_restore_plan(
    request: RestoreRequest, storage: Storage, salvage_dir: Path | None = None
) -> RestorePlan:
    """Select the files to restore, and the keys to take from each file.

    With `salvage_dir`, the needed files are read, and damaged ones are replaced by copies of their
    surviving records in that directory.

    Raise UsageError for an unusable backup or key range, WrongBackupError for one with wrong data,
    and StorageError if the storage fails.
    """
    name, at, store_id = request.backup.name, request.backup.at, request.backup.store_id
    catalog = read_catalog_for(storage, lambda each: each.resolve(name, at, store_id=store_id))
    chain = catalog.resolve(name, at, store_id=store_id)
    if (refusal := partial_refusal(chain)) and not request.partial:
        advice = Advice("To restore the remaining keys", {"partial": True})
        raise UsageError(f"{storage.url}: {refusal}").advising(advice)
    loaded, findings = load_checked_chain(storage, chain, verify=request.fetching.verify)
    loaded.check_key(request.backup.cipher)
    plaintext = loaded.check_plaintext(request.backup.cipher)
    warnings = *catalog.choice_warnings(chain[-1], name, at, store_id=store_id), *plaintext
    request.tell_of_choice(warnings)
    request.backup.gate.note_choice(warnings)
    coverage = loaded.coverage
    requested = KeySet.of([request.keys])
    salvage, lost, file_findings = None, list[Loss](), list[Finding]()
    if salvage_dir is not None and not any(is_in_metadata(each) for each in findings):
        salvage = ChainSalvage(ChainReader(loaded, request.backup.cipher), salvage_dir)
        findings, file_findings = [], findings
    unfinished: list[Notice] = []
    optional = ALL_KEYS
    if request.tables is not None and not findings:
        selected, optional, unfinished, lost = _select_tables(storage, request, loaded, salvage)
        requested &= selected
    if not findings:
        read = requested if request.tables is None else requested | SCHEMA_KEYS
        request.backup.gate.admit(request.backup.storage, loaded, read, catalog)
        request.backup.gate.note_missing_writes(loaded, requested)
        if not any(each.meta.is_raw_kv for each in loaded.backups):
            unfinished += ChainReader(loaded, request.backup.cipher).imports(requested)
        request.backup.gate.verdict.admit(unfinished, requested)
    holes = tuple(hole for hole in coverage.holes if hole.keys & requested)
    if holes and not findings and not request.allow_gaps:
        if corrupt := next((each for each in chain if each.report_damage), None):
            raise DamagedBackupError(
                f"{storage.url}: backup {corrupt.name}: {corrupt.report_damage}",
                remedy="Use another backup or copy",
            ).advising(way_out(Flag.SKIP_DAMAGED, Flag.ALLOW_GAPS))
        raise UsageError(
            f"{storage.url}: cannot restore backup {chain[-1].name} completely: "
            f"{gap_refusal(holes)}. Restore an earlier backup"
        ).advising(way_out(Flag.ALLOW_GAPS))
    copies: Sequence[Mapping[str, Replacement | None]] = [{}] * len(loaded.backups)
    schemas = loaded
    unreadable: list[Loss] = []
    if salvage is not None:
        lost += salvage.examine(requested)
        unreadable = list(lost)
        if request.target == Path() and not loaded.backups[-1].meta.is_raw_kv:
            # A restore into a cluster reads the meta keys even if it does not restore them.
            salvage.examine(META_KEYS - requested)
            schemas = salvage.schema_reader()[0].chain
        for number, report in enumerate(each.report for each in loaded.backups):
            if report is not None and (report.is_salvaged or 0 < number == len(chain) - 1):
                lost += losses_within(report.uncertain, requested)
        loaded, copies = salvage.reader().chain, salvage.repairs.replacements
        coverage = loaded.coverage
    files, left_out, invalid = _plan_files(loaded, copies, requested)
    findings += invalid
    unrepaired = {each.shown_name for each in files if each.repaired is None}
    findings += (each for each in file_findings if each.file in unrepaired)
    return RestorePlan(
        tuple(chain),
        tuple(files),
        left_out,
        tuple(findings),
        loaded,
        schemas,
        holes,
        (coverage.uncovered & requested) - (coverage.excluded & optional),
        chain[-1].facts.window if chain[-1].facts.scope.has_key_limits else None,
        warnings=warnings,
        lost=tuple(lost),
        damage=() if salvage is None else tuple(salvage.warnings),
        requested=requested,
        losses=chain_damage(loaded, unreadable),
        repairs=None if salvage is None else salvage.repairs,
        gate=request.backup.gate,
        successors=later_clusters(catalog.backups, chain[-1].facts.cluster_id),
    )


def _select_tables(
    storage: Storage, request: RestoreRequest, loaded: LoadedChain, salvage: ChainSalvage | None
) -> tuple[KeySet, KeySet, list[Notice], list[Loss]]:
    """Return the results of `_keys_of_tables`, and the meta keys that are lost."""
    reader, lost = (None, []) if salvage is None else salvage.schema_reader()
    if reader is not None and lost and not reader.tables():
        raise DamagedBackupError(
            f"--filter: cannot select tables, because TiDB's schemas are lost ({lost[0].reason}) "
            "and backupmeta has none",
            remedy="omit --filter",
        ).advising(to_export(Flag.SKIP_DAMAGED, tables=None, partition=None))
    return *_keys_of_tables(storage, request, loaded if reader is None else reader.chain), lost


def _plan_files(
    loaded: LoadedChain, copies: Sequence[Mapping[str, Replacement | None]], requested: KeySet
) -> tuple[list[PlannedFile], int, list[Finding]]:
    """Return (the parts of files to restore, the number of unneeded files, invalid files).

    `copies` has, for each backup, the repaired copies of its corrupt files by name.
    """
    files, left_out, findings = list[PlannedFile](), 0, list[Finding]()
    for each, usable, own_copies in zip(loaded.backups, keys_to_take(loaded), copies, strict=True):
        wanted, is_plain = usable & requested, _has_plain_keys(each)
        for file in sorted(each.meta.files, key=lambda f: (file_column_family(f), f.start_key)):
            parts = plan_parts(each.backup_dir, file, wanted, len(files), is_raw=is_plain)
            left_out += not parts
            files += (replace(part, repaired=own_copies.get(file.name)) for part in parts)
            for part in parts:
                findings += _check_family(part, each.meta.is_raw_kv)
    return files, left_out, findings


def to_export(*flags: Flag, **values: None) -> Advice:
    """Return the advice to export what a restore refuses, with `flags` and without `values`."""
    return Advice("", {**way_out(*flags).values, **values}, "export")


def is_in_metadata(finding: Finding) -> bool:
    """Return whether a finding is about backupmeta, without which no file can be salvaged."""
    return finding.file.endswith(f"/{META_NAME}")


def _keys_of_tables(
    storage: Storage, request: RestoreRequest, chain: LoadedChain
) -> tuple[KeySet, KeySet, list[Notice]]:
    """Return the keys of the tables that `--filter` selects, those of TiDB's own, and notices.

    Tables are matched by the names that they have in the newest backup of the chain.
    """
    assert request.tables is not None
    layers = [
        (BackupSnapshot(each.backup_dir, each.meta.files, request.backup.cipher), keys)
        for each, keys in zip(chain.backups, chain.coverage.usable, strict=True)
    ]
    is_plain = any(map(_has_plain_keys, chain.backups))
    try:
        schemas = SchemaReader(partial(pairs_of_chain, layers))
        newest = chain.backups[-1].backup_dir
        tables = () if is_plain else tuple(tables_at_end(schemas, newest, request.tables))
        has_schemas = tables or schemas.databases or any(tables_named_in(newest))
    except CorruptionError as e:
        damage = DamagedBackupError(f"cannot read the table schemas for --filter: {e}")
        raise damage.advising(way_out(Flag.SKIP_DAMAGED)) from e
    if not has_schemas:
        raise UsageError(
            f"{storage.url}: cannot use --filter, because the backup has no TiDB table schemas. "
            "Select keys with --start-key and --end-key instead"
        )
    keys = keys_of_tables(tables, request.tables, (each.name for each in schemas.databases))
    system = keys_of_ids(n for e in tables if e.database.is_system for n in e.physical_ids)
    unfinished = [notice for each in tables if (notice := each.unfinished)]
    return keys, system, unfinished


def _has_plain_keys(backup: LoadedBackup) -> bool:
    return has_plain_keys(backup.meta.is_raw_kv, backup.meta.api_version)


def _check_family(planned: PlannedFile, is_raw: bool) -> Iterator[Finding]:
    if not is_raw and planned.family not in (WRITE, DEFAULT):
        problem = f"column family {planned.family!a} is not valid in a transactional backup"
        yield Finding(planned.shown_name, None, problem)
