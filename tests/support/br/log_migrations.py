"""Change a log backup as `tikv-ctl compact-log-backup`, `br restore` and br's migrations do.

compact(folder, from_ts, until_ts)    writes SST files and a migration, and deletes nothing
migrate(folder)                       merges all migrations into BASE, and carries out their edits
"""

from __future__ import annotations

import hashlib
import struct
from collections import defaultdict
from functools import reduce
from operator import xor
from pathlib import Path

import zstandard

from bkctl.codec.crc64 import crc64
from bkctl.codec.proto.log_backup_pb2 import (
    DataFileInfo,
    IngestedSSTs,
    LogFileSubcompaction,
    LogFileSubcompactions,
    Metadata,
    Migration,
    RestoreBlocklist,
)
from bkctl.sst.write.writer import Compression, SstWriter
from tests.support.br.archives import BrArchive

Source = tuple[str, DataFileInfo]


def write(folder: Path, name: str, data: bytes) -> None:
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).write_bytes(data)


def append(folder: Path, migration: Migration) -> None:
    number = len(list(folder.glob("v1/migrations/*.mgrt"))) + 1
    write(folder, f"v1/migrations/{number:08d}_{number:016X}.mgrt", migration.SerializeToString())


def all_metadata(folder: Path) -> dict[str, Metadata]:
    paths = sorted(folder.glob("v1/backupmeta/*.meta"))
    return {str(path.relative_to(folder)): Metadata.FromString(path.read_bytes()) for path in paths}


def compact(
    folder: Path, from_ts: int, until_ts: int, *, least_parts: int = 1, batches: bool = False
) -> None:
    """Compact a time range of a log backup into SST files, and write a migration for them.

    Each combination of table, CF and record type needs at least `least_parts` logical files to be
    compacted. `batches` selects the layout of releases after TiKV 8.5.
    """
    metadata, out = all_metadata(folder), f"v1/compactions/run_{from_ts:016X}{until_ts:016X}"
    groups: dict[tuple, list[Source]] = defaultdict(list)
    for file in (file for each in metadata.values() for file in each.file_groups):
        for info in file.parts:
            if not info.is_meta and info.max_ts >= from_ts and info.min_ts <= until_ts:
                groups[info.table_id, info.cf, info.type].append((file.path, info))
    chosen = [sources for sources in groups.values() if len(sources) >= least_parts]
    if not chosen:
        return
    done = [_merge(folder, f"{out}/outputs/{n}.sst", sources) for n, sources in enumerate(chosen)]
    hashes = [crc64(each.SerializeToString()) for each in done]
    migration = Migration(version=2)
    compaction = migration.compactions.add(
        compaction_from_ts=from_ts,
        compaction_until_ts=until_ts,
        artifacts=f"{out}/metas",
        artifacts_hash=reduce(xor, hashes),
        input_min_ts=min(each.meta.input_min_ts for each in done),
        input_max_ts=max(each.meta.input_max_ts for each in done),
    )
    for number, (each, own_hash) in enumerate(zip(done, hashes, strict=True)):
        data = LogFileSubcompactions(subcompactions=[each]).SerializeToString()
        name = f"{each.meta.input_min_ts:016X}_{each.meta.input_max_ts:016X}_{own_hash:016X}_2_1_1"
        write(folder, f"{out}/metas/{f'batch_run_{number}' if batches else name}.cmeta", data)
        compaction.generated_cmeta_files_total_size += len(data) * batches
    taken = {(path, info.range_offset) for sources in chosen for path, info in sources}
    for name, each in metadata.items():
        edit = migration.edit_meta.add(path=name)
        for file in each.file_groups:
            own = [info for info in file.parts if (file.path, info.range_offset) in taken]
            if sum(info.range_length for info in own) == file.length:
                edit.delete_physical_files.append(file.path)
            elif own:
                spans = edit.delete_logical_files.add(path=file.path, whole_file_length=file.length)
                for info in own:
                    spans.spans.add(offset=info.range_offset, length=info.range_length)
        edit.destruct_self = len(edit.delete_physical_files) == len(each.file_groups)
        if not edit.delete_physical_files and not edit.delete_logical_files:
            migration.edit_meta.pop()
    append(folder, migration)


def _merge(folder: Path, name: str, sources: list[Source]) -> LogFileSubcompaction:
    records: dict[bytes, bytes] = {}
    result, infos = LogFileSubcompaction(), [info for _, info in sources]
    for path, info in sources:
        stored = (folder / path).read_bytes()[info.range_offset :][: info.range_length]
        data, at = zstandard.ZstdDecompressor().decompressobj().decompress(stored), 0
        while at < len(data):
            key_end = at + 4 + struct.unpack_from("<I", data, at)[0]
            end = key_end + 4 + struct.unpack_from("<I", data, key_end)[0]
            records[b"z" + data[at + 4 : key_end]], at = data[key_end + 4 : end], end
        source = result.meta.sources.add(path=path)
        source.spans.add(offset=info.range_offset, length=info.range_length)
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    writer = SstWriter(folder / name, Compression("lz4"))
    writer.write(sorted(records), [records[key] for key in sorted(records)])
    file = writer.finish(sync=False)
    result.sst_outputs.add(name=name, sha256=file.sha256, size=file.size)
    meta = result.meta
    meta.cf, meta.table_id = infos[0].cf, infos[0].table_id
    meta.input_min_ts = min(info.min_ts for info in infos)
    meta.input_max_ts = max(info.max_ts for info in infos)
    meta.min_key = min(info.start_key for info in infos)
    meta.max_key = max(info.end_key for info in infos)
    return result


def migrate(folder: Path, edits: int | None = None) -> None:
    """Merge all migrations into BASE, and apply their edits.

    With `edits`, simulate a crash after that many edits: the next edit deletes its data files, but
    does not update their metadata.
    """
    base = Migration(version=2)
    for path in sorted(folder.glob("v1/migrations/*"), key=lambda path: path.name != "BASE"):
        base.MergeFromString(path.read_bytes())
        path.unlink()
    del base.ingested_sst_paths[:]
    write(folder, "v1/migrations/BASE", base.SerializeToString())
    for number, edit in enumerate(base.edit_meta):
        for name in edit.delete_physical_files:
            (folder / name).unlink(missing_ok=True)
        if number == edits:
            return
        if not (path := folder / edit.path).exists():
            continue
        metadata = Metadata.FromString(path.read_bytes())
        gone = {(f.path, span.offset) for f in edit.delete_logical_files for span in f.spans}
        for file in list(metadata.file_groups):
            for info in list(file.parts):
                if (file.path, info.range_offset) in gone:
                    file.parts.remove(info)
            if file.path in edit.delete_physical_files or not file.parts:
                (folder / file.path).unlink(missing_ok=True)
                metadata.file_groups.remove(file)
        path.unlink()
        if metadata.file_groups:
            path.write_bytes(metadata.SerializeToString())
    del base.edit_meta[:]
    write(folder, "v1/migrations/BASE", base.SerializeToString())


def restore(
    folder: Path,
    start_ts: int,
    end_ts: int,
    ids: list[int],
    uuid: int = 1,
    backup: BrArchive | None = None,
    shift: int = 0,
) -> Path:
    """Record a `br restore` of the tables `ids`, which fails if `end_ts` is 0.

    It copies the files of `backup`, in which the IDs are lower by `shift`.
    """
    name = f"v1/ext_backups/backup-{start_ts:016X}/extbackupmeta"
    run = IngestedSSTs(as_if_ts=end_ts, finished=end_ts > 0, backup_uuid=bytes([uuid]) * 16)
    for each in ids:
        run.rewritten_tables.add(ancestor_upstream=each - shift, upstream=each)
    for file in backup.meta.files if backup else ():
        run.files.append(file)
        run.files[-1].name = name.replace("extbackupmeta", f"sst_files/{file.name}")
        write(folder, run.files[-1].name, (backup.folder / file.name).read_bytes())
    write(folder, name, run.SerializeToString())
    append(folder, Migration(version=2, ingested_sst_paths=[name]))
    return folder / name


def point_restore(folder: Path, start_ts: int, end_ts: int, ids: list[int]) -> Path:
    """Record a finished `br restore point` of the tables and partitions `ids`, in database 2."""
    name = f"v1/log_restore_tables_blocklists/R{end_ts:016X}_S{start_ts:016X}.meta"
    numbers = (end_ts, start_ts, start_ts + 1, *ids, 2)
    run = RestoreBlocklist(
        end_ts=end_ts,
        start_ts=start_ts,
        rewrite_ts=start_ts + 1,
        table_ids=ids,
        database_ids=[2],
        checksum=hashlib.sha256(b"".join(each.to_bytes(8, "little") for each in numbers)).digest(),
    )
    write(folder, name, run.SerializeToString())
    return folder / name
