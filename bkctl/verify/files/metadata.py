"""Verify that backupmeta is consistent with itself, the report and the backup directory.

No data file is read here; `bkctl.verify.files.file` checks their contents.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping

from msgspec import Struct

from bkctl.errors import CorruptionError, seen_from
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.misplaced_files import describe_misplaced, find_misplaced_files
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backup_dir.schema_entries import schema_entries
from bkctl.repository.backup_dir.stored_backup import FILES_NAME, FULL_REPORT_NAME, StoredMeta
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.backupmeta.meta import ANY_TIME, BackupFile, BackupMeta, RawRange
from bkctl.repository.backupmeta.names import (
    CHECKPOINT_FOLDER,
    LOCK_NAME,
    META_NAME,
    REPORT_NAME,
    TAGS_NAME,
)
from bkctl.repository.backupmeta.schema_message import StatsObject
from bkctl.repository.backupmeta.table_meta import IndexObject
from bkctl.storage.base import NotFoundError
from bkctl.user_data import private
from bkctl.verify.files.file import Finding

_CHUNK = 4 << 20


class CheckedMetadata(Struct, frozen=True):
    """A backup's metadata, together with the problems found when it was checked.

    - `meta`: the contents of backupmeta, or None if it cannot be read.
    - `report`: the contents of report.json, or None if it cannot be read. Backups taken by br
      have no report, which is not an error.
    - `findings`: the problems found.
    - `stored`: backupmeta together with its hash and its index files.
    - `statistics`: the table statistics files that br writes.
    - `extra_files`: files in the directory that do not belong to the backup, which is not an
      error either.
    - `listed`: the metadata files of an encrypted backup, with the hashes of their stored bytes.
    """

    meta: BackupMeta | None
    report: Report | None
    findings: tuple[Finding, ...]
    stored: StoredMeta | None = None
    statistics: tuple[StatsObject, ...] = ()
    extra_files: tuple[str, ...] = ()
    listed: tuple[IndexObject, ...] = ()


def check_metadata(backup_dir: BackupDir, *, schemas: bool = False) -> CheckedMetadata:
    """Read a backup's metadata and check it against the report and the directory listing.

    With `schemas`, also check the files that only br needs: schemas, DDL jobs and statistics. Raise
    UsageError if the backup is missing or unfinished, and StorageError if the storage fails.
    """
    try:
        stored = backup_dir.load_meta()
    except CorruptionError as e:
        return CheckedMetadata(None, None, (_finding(e, backup_dir, META_NAME),))
    findings: list[Finding] = []
    report: Report | None = None
    try:
        report = backup_dir.read_report()
    except CorruptionError as e:
        is_full = stored.trust is Trust.AUTHENTICATED
        findings.append(_finding(e, backup_dir, FULL_REPORT_NAME if is_full else REPORT_NAME))
    meta = stored.meta
    if what := stored.damage(report):
        findings.append(Finding(META_NAME, None, what))
    if report is not None:
        findings += _check_report(meta, report)
    listed = stored.listed
    if stored.trust is Trust.PUBLIC:
        if report is None and not findings:
            findings.append(Finding(REPORT_NAME, None, "is missing"))
        findings += _check_objects(backup_dir, listed)
    else:
        findings += _check_ranges(meta)
    if stored.trust is Trust.AUTHENTICATED:
        listed, problems = _check_public_files(backup_dir, stored)
        findings += [*_check_full_report(backup_dir, report), *problems]
    statistics: tuple[StatsObject, ...] = ()
    if meta.tables is not None:
        objects = meta.tables.unopened if schemas else ()
        damages = list(_check_objects(backup_dir, objects))
        try:
            statistics = tuple(
                each for entry in schema_entries(backup_dir) for each in entry.statistics
            )
        except CorruptionError as e:
            if schemas and not damages:
                damages.append(
                    Finding(META_NAME, None, _without_location(e, backup_dir, META_NAME))
                )
        findings += damages
        if schemas:
            findings += _check_objects(backup_dir, statistics)
    prefix = backup_dir.object_name("")
    sizes = {info.name.removeprefix(prefix): info.size for info in backup_dir.list_files()}
    wrong_sizes = list(_check_sizes(meta.files, sizes))
    if wrong_sizes and (misplaced := find_misplaced_files(backup_dir, meta)):
        findings.append(Finding(META_NAME, None, describe_misplaced(backup_dir.storage, misplaced)))
        for each in misplaced:
            sizes.pop(each.found.removeprefix(prefix), None)
    findings += wrong_sizes
    extra_files = _find_extra_files(stored, statistics, sizes)
    return CheckedMetadata(meta, report, tuple(findings), stored, statistics, extra_files, listed)


def _check_full_report(backup_dir: BackupDir, report: Report | None) -> Iterator[Finding]:
    """Yield a problem if only a part of an authenticated report, or its copy, could be read."""
    if report is not None and report.is_salvaged:
        is_there = backup_dir.storage.stat(backup_dir.object_name(FULL_REPORT_NAME))
        yield Finding(FULL_REPORT_NAME, None, "is corrupt" if is_there else "is missing")


def _check_public_files(
    backup_dir: BackupDir, stored: StoredMeta
) -> tuple[tuple[IndexObject, ...], list[Finding]]:
    """Check that a reader without the key sees what was published.

    Return the metadata files that backupmeta.files lists, and the problems.
    """
    listing = backup_dir.read_listing()
    if listing is None or listing.report.backupmeta_sha256 != stored.sha256:
        what = "the file is missing, corrupt or altered; only commands without the key need it"
        return (), [Finding(REPORT_NAME, None, what)]
    try:
        with backup_dir.open_index(FILES_NAME) as files:
            if files.sha256() != listing.report.files_sha256:
                raise CorruptionError(f"the file's SHA-256 does not match {REPORT_NAME}")
        return backup_dir.listed_metadata(), []
    except CorruptionError as e:
        return (), [_finding(e, backup_dir, FILES_NAME)]


def _finding(error: CorruptionError, backup_dir: BackupDir, name: str) -> Finding:
    return Finding(name, None, _without_location(error, backup_dir, name))


def _without_location(error: CorruptionError, backup_dir: BackupDir, name: str) -> str:
    """Return an error's message without the backup location and file name at its start."""
    return seen_from(error, backup_dir.where, name)


def _check_report(meta: BackupMeta, report: Report) -> Iterator[Finding]:
    """Yield a problem for each value in the backup's report.json that contradicts backupmeta."""
    crc = 0
    for file in meta.files:
        crc ^= file.crc64xor
    figures: tuple[tuple[str, object, object], ...] = (
        ("status", report.status, "partial" if meta.is_partial else "ok"),
        ("mode", report.mode, "raw" if meta.is_raw_kv else "txn"),
        ("cluster_id", report.cluster_id, meta.cluster_id),
        ("start_ts", report.start_ts, meta.start_version),
        ("end_ts", report.end_ts, meta.end_version),
        ("files", report.files, len(meta.files)),
        ("total_kvs", report.total_kvs, sum(file.total_kvs for file in meta.files)),
        ("total_bytes", report.total_bytes, sum(file.total_bytes for file in meta.files)),
        ("crc64xor", private(f"{report.crc64xor:016x}"), private(f"{crc:016x}")),
        ("size", report.size, sum(file.size for file in meta.files)),
        ("backup_size", report.size, meta.backup_size or report.size),
    )
    for name, reported, found in figures:
        if reported != found:
            yield Finding(
                META_NAME, None, f"{name} is {found} in backupmeta, but {reported} in {REPORT_NAME}"
            )


def _check_ranges(meta: BackupMeta) -> Iterator[Finding]:
    """Yield a problem for each SST file that backupmeta lists with an invalid range.

    Files of one column family must not overlap, and each must be within the backup's key range and
    time range.
    """
    by_family: defaultdict[str, list[BackupFile]] = defaultdict(list)
    for file in meta.files:
        by_family[file.cf].append(file)
        if file.end_key and file.end_key <= file.start_key:
            yield Finding(
                file.name,
                None,
                "the file's key range ends before it starts, so backupmeta is corrupt",
            )
        elif meta.raw_ranges and not any(_covers(raw_range, file) for raw_range in meta.raw_ranges):
            yield Finding(
                file.name, None, "the file's key range is outside the key ranges of the backup"
            )
        # A file of an incremental backup may start earlier: it has full data for keys that the base
        # did not cover, or all differences from the base.
        is_of_any_time = file.start_version in (0, ANY_TIME)
        starts_right = is_of_any_time or meta.start_version <= file.start_version
        if not meta.is_raw_kv and not (
            starts_right and file.start_version <= file.end_version <= meta.end_version
        ):
            yield Finding(
                file.name,
                None,
                (
                    f"the file's time range ({file.start_version}, {file.end_version}] is not "
                    f"within the backup's time range ({meta.start_version}, {meta.end_version}]"
                ),
            )
    for files in by_family.values():
        yield from _check_overlaps(files)


def _covers(raw_range: RawRange, file: BackupFile) -> bool:
    is_before_end = not raw_range.end_key or (file.end_key and file.end_key <= raw_range.end_key)
    return raw_range.cf == file.cf and raw_range.start_key <= file.start_key and bool(is_before_end)


def _check_overlaps(files: Iterable[BackupFile]) -> Iterator[Finding]:
    furthest: BackupFile | None = None
    for file in sorted(files, key=lambda file: (file.start_key, file.name)):
        if furthest is not None and not _ends_by(furthest, file.start_key):
            yield Finding(file.name, None, f"the file's key range overlaps that of {furthest.name}")
        if furthest is None or (furthest.end_key and not _ends_before(file, furthest.end_key)):
            furthest = file


def _ends_by(file: BackupFile, raw_key: bytes) -> bool:
    return bool(file.end_key) and file.end_key <= raw_key


def _ends_before(file: BackupFile, raw_key: bytes) -> bool:
    return bool(file.end_key) and file.end_key < raw_key


def _check_objects(
    backup_dir: BackupDir, objects: Iterable[IndexObject | StatsObject]
) -> Iterator[Finding]:
    for each in objects:
        try:
            digest = _hash_object(backup_dir, each)
        except NotFoundError:
            yield Finding(each.name, None, "is missing")
        except CorruptionError as e:
            yield Finding(each.name, None, _without_location(e, backup_dir, each.name))
        else:
            if each.sha256 and digest != each.sha256:
                yield Finding(each.name, None, "the file's SHA-256 does not match backupmeta")


def _hash_object(backup_dir: BackupDir, entry: IndexObject | StatsObject) -> bytes:
    """Return the SHA-256 of a metadata file's plaintext, which is what br records."""
    if entry.cipher_iv:
        with backup_dir.open_index(entry.name, entry.cipher_iv) as plaintext:
            return plaintext.sha256()
    digest = hashlib.sha256()
    with backup_dir.open_file(entry.name) as reader:
        for offset in range(0, reader.size, _CHUNK):
            digest.update(reader.read_at(offset, _CHUNK))
    return digest.digest()


def _check_sizes(files: Iterable[BackupFile], sizes: Mapping[str, int]) -> Iterator[Finding]:
    for file in files:
        size = sizes.get(file.name)
        if size is None:
            yield Finding(file.name, None, "is missing")
        elif file.size and size != file.size:
            yield Finding(
                file.name,
                None,
                (
                    f"the file has {size} bytes, backupmeta says {file.size}; it is truncated or "
                    "was replaced"
                ),
            )


def _find_extra_files(
    stored: StoredMeta, statistics: Iterable[StatsObject], names: Iterable[str]
) -> tuple[str, ...]:
    known = {META_NAME, LOCK_NAME, REPORT_NAME, TAGS_NAME, *stored.index_names}
    known.update(each.name for each in statistics)
    known.update(file.name for file in stored.meta.files)
    checkpoints = f"{CHECKPOINT_FOLDER}/"
    return tuple(name for name in names if name not in known and not name.startswith(checkpoints))
