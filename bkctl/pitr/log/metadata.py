"""Parse the `.meta` files of a br log backup.

A `.meta` file lists parts. A part holds the records of one Region, table, column family and type
from one flush. It is a whole data file in metadata version 1, and a byte range of one in version 2.
Readers skip parts by this file, which has no checksum, so its fields must agree with each other.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache, partial

from google.protobuf.unknown_fields import UnknownFieldSet
from msgspec import Struct

from bkctl.codec.proto.log_backup_pb2 import DataFileGroup, DataFileInfo, Metadata
from bkctl.errors import CorruptionError, UsageError
from bkctl.mvcc.format.keys import TS_SIZE, decode_ts
from bkctl.pitr.log.file_times import TimestampRange, span_of
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.own_files import LOG_DATA_FOLDER
from bkctl.repository.backupmeta.proto_fields import parsed
from bkctl.repository.catalog.logs.log_backup import METADATA_FOLDER, list_log_files
from bkctl.storage.base import Storage

_PUT, _VARINT = 1, 0


class LogPart(Struct, frozen=True):
    """A section of a log data file, with the records of one Region, table and CF from one flush.

    `file_size` is the size of the file `path`, or 0 if unknown. A compaction's SST file is a single
    part; if `keys` is set, only this range of encoded keys is read from it. `flush_max_ts` is the
    largest timestamp of the part's flush, or 0 if unknown.
    """

    path: str
    file_size: int
    info: DataFileInfo
    keys: tuple[bytes, bytes] | None = None
    flush_max_ts: int = 0

    @property
    def is_sst(self) -> bool:
        """Whether a compaction wrote the file."""
        return self.path.endswith(".sst")

    @property
    def stored_size(self) -> int:
        """The number of bytes that the part takes in its file."""
        return self.info.range_length or self.info.length

    @property
    def extent(self) -> tuple[str, int, int]:
        """The part's file, and the start and the end of its bytes there."""
        return self.path, self.info.range_offset, self.info.range_offset + self.stored_size

    @property
    def is_in_log_file(self) -> bool:
        """Whether the part is no SST file, and lies within its file's size, if that is known."""
        return not self.is_sst and self.extent[2] <= (self.file_size or 1 << 40)

    @property
    def is_write(self) -> bool:
        """Whether the records are of the write CF, rather than of the default CF."""
        return self.info.cf == "write"

    @property
    def adds_versions(self) -> bool:
        """Whether the records are puts into their CF, not deletes such as a rollback's cleanup."""
        return self.info.type == _PUT

    @property
    def possible_times(self) -> tuple[int, int]:
        """The earliest and the latest time of a record, even if one recorded time is corrupt.

        The recorded times suffice for the default CF, where a missing value is noticed, and for an
        SST file, whose times are also in a file name. They are checked against the first and the
        last key, which settles a part of two records.
        """
        info = self.info
        if not self.is_write or self.is_sst or info.number_of_entries <= 2:
            return info.min_ts, info.max_ts
        return min(info.min_ts, info.min_start_ts), max(info.max_ts, self.flush_max_ts)

    def spans(self, records: Sequence[tuple[bytes, bytes]]) -> bool:
        """Return whether the recorded key bounds, which have no checksum, include `records`."""
        first, last = self.info.start_key, self.info.end_key
        return not (records and last) or (first <= min(records)[0] and max(records)[0] <= last)


def list_metadata(storage: Storage, backup_dir: BackupDir) -> dict[str, int]:
    """Map the names of a log backup's `.meta` files, in order, to their sizes."""
    sizes = list_log_files(storage, backup_dir, METADATA_FOLDER)
    return {name: sizes[name] for name in sorted(sizes) if name.endswith(".meta")}


def read_parts(backup_dir: BackupDir, name: str) -> list[LogPart]:
    """Return the data file sections (`LogPart`) that the `.meta` file `name` lists.

    Raise CorruptionError if the file is corrupt, and UsageError if its version is unknown.
    """
    where = f"{backup_dir.where}: {name}"
    data = read_whole(backup_dir, name)
    metadata = parsed(Metadata, data, where)
    if metadata.meta_version not in (0, 1):
        raise UsageError(
            f"{where}: the log backup metadata has version {metadata.meta_version + 1}, but bkctl "
            "supports versions 1 and 2; upgrade bkctl"
        )
    part_of = partial(LogPart, flush_max_ts=metadata.max_ts)
    parts = [part_of(info.path, info.length, info) for info in metadata.files]
    for group in metadata.file_groups:
        parts += (part_of(group.path, group.length, info) for info in group.parts)
    # TiKV writes the version last, so a file that is cut between two fields lacks it.
    if not data or (not metadata.meta_version and not metadata.files):
        raise CorruptionError(f"{where}: the file is truncated")
    are_valid = all(is_valid(part) and _is_consistent(part) for part in parts)
    if not are_valid or any(map(_has_lost_part, metadata.file_groups)):
        raise CorruptionError(f"{where}: the file is corrupt: it describes an invalid data file")
    return parts


def times_of_parts(parts: Sequence[LogPart]) -> TimestampRange:
    """Return the range of the timestamps in the keys of `parts`, or all times if there are none."""
    return span_of(TimestampRange(each.info.min_ts, each.info.max_ts) for each in parts)


def _is_consistent(part: LogPart) -> bool:
    """Return whether a part's times agree with its keys, CF and type, and it has a size."""
    info = part.info
    for key in (info.start_key, info.end_key):
        if len(key) >= TS_SIZE and not info.min_ts <= decode_ts(key[-TS_SIZE:]) <= info.max_ts:
            return False
    # Only a write record's value has a start timestamp that is earlier than the key's.
    if 0 < info.min_start_ts < info.min_ts and info.cf != "default":
        return part.is_write and part.adds_versions
    return bool(info.length or not info.number_of_entries)


def _has_lost_part(group: DataFileGroup) -> bool:
    """Return whether a corrupt tag has made a part an unknown field. br removes parts entirely."""
    if sum(each.range_length or each.length for each in group.parts) >= group.length:
        return False
    unknown = UnknownFieldSet(group)
    return any(unknown[at].wire_type != _VARINT for at in range(len(unknown)))


@lru_cache(maxsize=64)
def is_log_path(path: str) -> bool:
    """Return whether a path from a log backup's metadata stays within the log."""
    return path.startswith(f"{LOG_DATA_FOLDER}/") and not {"", ".", ".."} & set(path.split("/"))


def is_valid(part: LogPart) -> bool:
    """Return whether the metadata of a log part has a valid path, column family and bounds."""
    info = part.info
    return (
        is_log_path(part.path)
        and info.cf in ("write", "default", "")
        and info.type in (0, _PUT)
        and info.min_ts <= info.max_ts
        and info.start_key <= info.end_key
    )


def read_whole(backup_dir: BackupDir, name: str) -> bytes:
    """Return the content of a metadata file; raise CorruptionError if it is missing."""
    with backup_dir.open_index(name) as stored:
        return stored.stream().take(stored.size)
