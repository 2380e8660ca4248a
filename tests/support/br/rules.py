"""Check a backup against the requirements of `br restore txn` and `br restore raw`.

The checks read backupmeta as br does, using only protobuf. README.md locates each rule in br's
source. Functions are named after br's.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import pairwise

from google.protobuf.unknown_fields import UnknownFieldSet

from bkctl.codec.proto import backup_pb2

DEFAULT, WRITE = "default", "write"
_SEMVER = re.compile(r"\d+\.\d+\.\d+(-[0-9A-Za-z.-]+)?(\+[0-9A-Za-z.-]+)?")


def problems_of(data: bytes, sizes: Mapping[str, int]) -> list[str]:
    """Return the reasons why br would fail on the backupmeta `data`; `sizes` are by file name.

    A backup with table schemas is not checked here; see `table_rules`.
    """
    meta = backup_pb2.BackupMeta.FromString(data)
    if meta.schemas or meta.HasField("schema_index"):
        return []
    problems = [*_head(meta), *_files(meta, sizes)]
    if meta.is_raw_kv:
        return [*problems, *_ranges(meta.files), *_get_files_in_raw_range(meta)]
    if meta.is_txn_kv:
        return [*problems, *_ranges(meta.files)]
    return [*problems, "is marked neither raw nor transactional: br looks for schemas"]


def _head(meta: backup_pb2.BackupMeta) -> Iterator[str]:
    if len(UnknownFieldSet(meta)):
        yield "has fields that br does not know"
    if meta.is_raw_kv and meta.is_txn_kv:
        yield "is marked raw and transactional"
    if meta.version != 0 or meta.HasField("file_index") or meta.HasField("raw_range_index"):
        yield "has an index, in which these commands do not look for files"
    version = meta.cluster_version.strip().strip('"').strip()
    if version and not _SEMVER.fullmatch(version):
        yield f"cluster_version {version!a} does not parse"
    if meta.ddls and not isinstance(json.loads(meta.ddls), list):
        yield "ddls are no list"
    if meta.backup_schema_version > 1:
        yield "backup_schema_version is beyond what br knows"


def _files(meta: backup_pb2.BackupMeta, sizes: Mapping[str, int]) -> Iterator[str]:
    """Yield violations of getSSTMetaFromFile, getFileRangeKey and TiKV's checks of a file."""
    by_range_key: defaultdict[str, list[backup_pb2.File]] = defaultdict(list)
    for file in meta.files:
        families = [family for family in (DEFAULT, WRITE) if family in file.name]
        if families != [file.cf]:
            yield f"{file.name}: br takes it for one of {families}, not {file.cf}"
        if "_" not in file.name:
            yield f"{file.name}: br panics at a name without _"
        if sizes.get(file.name) != file.size or not file.size:
            yield f"{file.name}: has {sizes.get(file.name)} bytes, not {file.size}"
        by_range_key[file.name.rpartition("_")[0]].append(file)
    for range_key, files in by_range_key.items():
        if len({(file.start_key, file.end_key) for file in files}) > 1:
            yield f"{range_key}: two files of one range that cover different keys"


def _ranges(files: Iterable[backup_pb2.File]) -> Iterator[str]:
    """Yield violations of MergeAndRewriteFileRanges, and of SplitKeysAndScatter on its result."""
    by_start: defaultdict[bytes, list[backup_pb2.File]] = defaultdict(list)
    for file in files:
        by_start[file.start_key].append(file)
    ends: list[tuple[bytes, bytes]] = []
    for start_key, group in sorted(by_start.items()):
        if len({file.end_key for file in group}) > 1:
            yield f"{start_key.hex()}: the files of a range end at different keys"
        if len({file.cf for file in group}) < len(group):
            yield f"{start_key.hex()}: more than one file of a family begins here"
        ends.append((start_key, group[0].end_key))
    for (_, end_key), (start_key, _) in pairwise(ends):
        if not end_key or end_key > start_key:
            yield f"{start_key.hex()}: ranges overlap"
    if any(end_key and end_key <= start_key for start_key, end_key in ends):
        yield "a range is empty"
    # br looks for the Regions to split between the first and the last end key.
    if len(ends) > 1 and not ends[-1][1]:
        yield "the last range has no end: br finds no regions between it and the first, and fails"


def _get_files_in_raw_range(meta: backup_pb2.BackupMeta) -> Iterator[str]:
    """Yield violations of GetFilesInRawRange for each raw range that the backup declares."""
    if len({each.cf for each in meta.raw_ranges}) != len(meta.raw_ranges) or not meta.raw_ranges:
        yield f"{len(meta.raw_ranges)} raw ranges, where br takes the first that fits"
    for each in meta.raw_ranges:
        for file in meta.files:
            is_before = file.end_key and file.end_key < each.start_key
            is_behind = each.end_key and each.end_key <= file.start_key
            if file.cf != each.cf or is_before or is_behind:
                yield f"{file.name}: br does not find it in the raw range"
