"""Plans a restore: which backups, and which of their files, whole or in part."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.errors import UsageError
from bkctl.maintain.check.chain import load_checked_chain
from bkctl.maintain.check.file import DEFAULT, WRITE, Finding
from bkctl.maintain.fetch.download import PlannedFile, plan_parts
from bkctl.repository.backup_dir.encryption import check_key
from bkctl.repository.backupmeta.key_set import ALL_KEYS, NO_KEYS, KeyRange, KeySet
from bkctl.repository.catalog.chain_coverage import Hole
from bkctl.repository.catalog.file_stats import family_of_file
from bkctl.repository.catalog.listing import read_catalog
from bkctl.repository.catalog.loaded_chain import LoadedBackup, LoadedChain
from bkctl.repository.catalog.summary import BackupSummary
from bkctl.repository.read.backup_reader import BackupSnapshot, pairs_of_chain
from bkctl.repository.read.table_key_ranges import keys_of_tables, tables_at_end
from bkctl.storage.base import Storage
from bkctl.storage.url import StorageSpec
from bkctl.store.datadir.store_ident import has_plain_keys
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.table_filter import TableFilter

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

DEFAULT_JOBS = 4


class RestoreRequest(Struct, frozen=True):
    """What to restore: a backup by `name`, the newest that ends by `at` (a TSO), or the newest.

    `target` must not exist, or be empty; with `update` it may also be what an earlier restore of
    the same chain made. `start_key` and `end_key` are raw user keys, empty for no bound. `jobs`
    files are fetched at a time. Without `verify` files are taken unread. `cipher` is for encrypted
    files. `allow_gaps` restores what a chain is whole for, though it has more. `rate_limit` bounds
    the bytes of files that are read from the storage a second. `tables` limits it to the rows and
    indexes of those. `store_id` is whose backup the newest one is, where there are several stores'.
    `partial` restores one that lacks keys, as its store was damaged.
    """

    storage: StorageSpec
    target: Path
    name: str | None = None
    at: int | None = None
    start_key: bytes = b""
    end_key: bytes = b""
    verify: bool = True
    jobs: int = DEFAULT_JOBS
    cipher: Cipher | None = None
    allow_gaps: bool = False
    tables: TableFilter | None = None
    update: bool = False
    rate_limit: int | None = None
    store_id: int | None = None
    partial: bool = False


class RestorePlan(Struct, frozen=True):
    """What a restore does: the backups in order, their files in that order, and what is wrong.

    `left_out` counts the files that hold nothing of the window; `damaged_newer` names backups that
    cannot be read, and that nobody knows to be older than what is restored. `holes` say of which
    keys the chain is not whole, `uncovered` are those it never had; `limited_to` is the window that
    the backups were limited to, if to any. `is_held` tells that the target has all of it already.
    `warnings` are about other backups that the choice of this chain skipped.
    """

    chain: tuple[BackupSummary, ...]
    files: tuple[PlannedFile, ...]
    left_out: int
    findings: tuple[Finding, ...]
    damaged_newer: tuple[str, ...] = ()
    holes: tuple[Hole, ...] = ()
    uncovered: KeySet = NO_KEYS
    limited_to: KeyRange | None = None
    is_held: bool = False
    warnings: tuple[str, ...] = ()

    @property
    def end_ts(self) -> int:
        """The timestamp as of which the data will be."""
        return self.chain[-1].facts.end_ts or 0

    @property
    def size(self) -> int:
        """The stored bytes of all files to fetch."""
        return sum(planned.file.size for planned in self.files)

    @property
    def partial(self) -> int:
        """How many files are taken only in part."""
        return sum(planned.window is not None for planned in self.files)


def make_restore_plan(request: RestoreRequest, storage: Storage) -> RestorePlan:
    """Find out which files to take, and which keys of them.

    Raises UsageError for a backup or keys that cannot be, StorageError where the storage fails.
    """
    catalog = read_catalog(storage)
    store_id = request.store_id
    chain = catalog.resolve(request.name, request.at, prefer_whole=True, store_id=store_id)
    if chain[0].facts.is_partial and not request.partial:
        raise UsageError(
            f"{storage.url}: backup {chain[0].name} is partial: its store was damaged, and keys "
            "are missing (bkctl show has them); --partial restores what there is"
        )
    loaded, findings = load_checked_chain(storage, chain, verify=request.verify)
    for each in loaded.backups:
        check_key(each.backup_dir.where, each.backup_dir.open_file, each.meta.files, request.cipher)
    coverage = loaded.coverage
    asked = KeySet.of([KeyRange(request.start_key, request.end_key)])
    if request.tables is not None and not findings:
        asked &= _keys_of_tables(storage, request, loaded)
    holes = tuple(hole for hole in coverage.holes if hole.keys & asked)
    if holes and not findings and not request.allow_gaps:
        raise UsageError(
            f"{storage.url}: backup {chain[-1].name} would not come back whole: {holes[0]}"
            + (f" (and {len(holes) - 1} more)" if len(holes) > 1 else "")
            + "; restore an earlier one, or with --allow-gaps without those keys"
        )
    files: list[PlannedFile] = []
    left_out = 0
    # No file of a partial backup has anything of what it lacks, be that thousands of keys.
    usables = [ALL_KEYS] * len(loaded.backups) if chain[0].facts.is_partial else coverage.usable
    for each, usable in zip(loaded.backups, usables, strict=True):
        wanted, is_plain = usable & asked, _has_plain_keys(each)
        for file in sorted(each.meta.files, key=lambda f: (family_of_file(f), f.start_key)):
            parts = plan_parts(each.backup_dir, file, wanted, len(files), is_raw=is_plain)
            left_out += not parts
            files += parts
            for part in parts:
                findings += _check_family(part, each.meta.is_raw_kv)
    return RestorePlan(
        tuple(chain),
        tuple(files),
        left_out,
        tuple(findings),
        catalog.passed_over(chain, request.name, request.at, store_id=store_id),
        holes,
        coverage.uncovered & asked,
        chain[-1].facts.window if chain[-1].facts.scope.has_key_limits else None,
        warnings=catalog.choice_warnings(chain[-1], request.name, request.at, store_id=store_id),
    )


def _keys_of_tables(storage: Storage, request: RestoreRequest, chain: LoadedChain) -> KeySet:
    """The keys of the tables that are asked for, by their names at the chain's end."""
    assert request.tables is not None
    layers = [
        (BackupSnapshot(each.backup_dir, each.meta.files, request.cipher), keys)
        for each, keys in zip(chain.backups, chain.coverage.usable, strict=True)
    ]
    schemas = SchemaReader(partial(pairs_of_chain, layers))
    is_plain = any(map(_has_plain_keys, chain.backups))
    tables = () if is_plain else tuple(tables_at_end(schemas, chain.backups[-1].backup_dir))
    if not (tables or schemas.databases):
        raise UsageError(
            f"{storage.url}: the backup has no schemas of TiDB, which --filter goes by; name keys "
            "with --start-key and --end-key"
        )
    return keys_of_tables(tables, request.tables)


def _has_plain_keys(backup: LoadedBackup) -> bool:
    return has_plain_keys(backup.meta.is_raw_kv, backup.meta.api_version)


def _check_family(planned: PlannedFile, is_raw: bool) -> Iterator[Finding]:
    if not is_raw and planned.family not in (WRITE, DEFAULT):
        what = f"column family {planned.family!a} is none of a transactional backup"
        yield Finding(planned.shown_name, None, what)
