"""Choose the backup chain to which a br log backup is applied, and the time to apply it from."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from bkctl.codec.tso import format_ts
from bkctl.errors import CorruptionError, DamagedBackupError, UsageError
from bkctl.keys import KeySet
from bkctl.pitr.log.backup import LogBackup
from bkctl.repository.catalog.checks import FindingKind
from bkctl.repository.catalog.latest import series_key
from bkctl.repository.catalog.listing import Catalog, read_catalog, read_catalog_for
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.chain_salvage import salvaging
from bkctl.repository.read.gate import minority_regions
from bkctl.storage.base import Storage
from bkctl.tidb.tablecodec import SCHEMA_KEYS
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Message, Notice

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.repository.catalog.entries.summary import BackupSummary


def open_base(
    storage: Storage,
    log: LogBackup,
    ts: int,
    *,
    store_id: int | None = None,
    cipher: Cipher | None = None,
) -> ChainReader:
    """Open the newest backup chain onto which `log` can be replayed up to `ts`.

    The chain must be of the log's cluster, and end between the log's start and `ts`. Raise
    UsageError if there is none, DamagedBackupError if it is corrupt, or StorageError.
    """

    def choose(catalog: Catalog) -> list[BackupSummary]:
        usable = [each for each in usable_bases(catalog, log) if (each.facts.end_ts or 0) <= ts]
        if not usable:
            # This raises the more specific error if there is no backup at all before `ts`.
            newest = catalog.resolve(at=ts, store_id=store_id)[-1]
            log.check_cluster(newest.facts.cluster_id or 0, newest.name)
            raise UsageError(
                f"{storage.url}: the log backup needs a transactional backup that ends between "
                f"the log's start at {format_ts(log.range.start_ts)} and {format_ts(ts)}, but "
                f"{newest.name} ends at {format_ts(newest.facts.end_ts or 0)}; specify a "
                "repository with such a backup, or a later time"
            )
        # The log makes up for an older base, so one with known damage is the last resort.
        intact = [each for each in usable if not _is_flawed(catalog, each)]
        chains = Catalog.of(catalog.url, usable).chains
        chosen = chains.select(ts, store_id=store_id)
        if _is_flawed(catalog, chosen):
            key = series_key(chosen)
            chosen = chains.latest_of(e for e in intact if series_key(e) == key) or chosen
        return catalog.chains.chain_of(chosen)

    try:
        chain = choose(catalog := read_catalog_for(storage, choose))
        skipped = catalog.skipped(chain[-1], ts, store_id=store_id)
        warnings: tuple[Message, ...] = (*skipped, *catalog.report_warnings(chain[-1]))
        warnings += catalog.access_warnings
        return ChainReader(load_chain(storage, chain), cipher, warnings, catalog)
    except CorruptionError as e:
        raise DamagedBackupError(str(e)) from e


def _is_flawed(catalog: Catalog, backup: BackupSummary) -> bool:
    """Return whether a chain is damaged or wrong. If it differs from the log, so do older ones."""
    return bool(catalog.chains.problem(backup)) or any(
        each.facts.difference or FindingKind.STORE in (e.kind for e in each.findings)
        for each in catalog.chains.ancestry(backup)
    )


def earliest_base_end(storage: Storage, log: LogBackup, store_id: int | None = None) -> int:
    """Return the end timestamp of the oldest backup onto which `log` can be replayed, or 0."""
    bases = usable_bases(read_catalog(storage, may_be_brief=True), log)
    ends = (each.facts.end_ts or 0 for each in bases if store_id is None or each.is_of(store_id))
    return min(ends, default=0)


def usable_bases(catalog: Catalog, log: LogBackup) -> list[BackupSummary]:
    """Return the transactional backups of the log's cluster that end after the log's start."""
    return [
        backup
        for backup in catalog.backups
        if backup.is_whole
        and backup.facts.mode != "raw"
        and log.is_of_cluster(backup.facts.cluster_id or 0)
        and log.range.start_ts <= (backup.facts.end_ts or 0)
    ]


def recovery_point(chain: ChainReader) -> int:
    """Return the time up to which a chain has every write to its keys, or 0 if that is unknown."""
    coverage = chain.coverage
    if not coverage.complete_keys:
        return chain.end_ts
    return min(chain.end_ts, coverage.through.least(coverage.complete_keys))


@contextmanager
def readable_schemas(
    chain: ChainReader, log: LogBackup, work_dir: Path | None
) -> Iterator[ChainReader]:
    """Yield `chain`, or if it has corrupt schemas and `log` skips damage, what survives of them.

    That reader lacks keys, so it must not be compared with a later backup.
    """
    if log.salvage is None:
        yield chain
        return
    with salvaging(chain, work_dir) as salvage:
        for each in salvage.examine(SCHEMA_KEYS):
            log.salvage.add(each.keys, "the base backup is corrupt")
        yield salvage.schema_reader()[0] if salvage.warnings else chain


def missing_writes(chain: ChainReader, keys: KeySet) -> list[Notice]:
    """Return the notice for `keys` whose recovery point in a chain the log does not reach."""
    if any(minority_regions(chain.chain, keys)):
        return []  # The gate reports a missing quorum.
    reason = (
        f"backup {chain.backups[-1]} may be missing writes that the cluster acknowledged, and the "
        "log has only later ones, so some values may be outdated"
    )
    return [Notice(Kind.LOG_INCOMPLETE, {"reason": reason}, keys)]


def replay_start(chain: ChainReader, log: LogBackup) -> int:
    """Return the time after which the log's commits must be applied to a chain.

    A backup of a running store may lack commits between its recovery point and its end, so the log
    supplies these too, as far as it reaches back. Applying a commit twice changes nothing.
    """
    return min(chain.end_ts, max(recovery_point(chain), log.range.start_ts))
