"""Corrupt a real log backup without invalidating its checksums, and model the result of replay.

The model has its own reader, which shares no code with bkctl's.
"""

from __future__ import annotations

import hashlib
import random
import struct
from collections.abc import Iterator
from pathlib import Path

import zstandard

from bkctl.codec.proto.log_backup_pb2 import DataFileInfo, Metadata

Record = tuple[bytes, bytes]
UNREADABLE = b"the long value is missing"


def _records(folder: Path, path: str, info: DataFileInfo) -> list[Record]:
    stored = (folder / path).read_bytes()[info.range_offset :][: info.range_length]
    data, at, found = zstandard.ZstdDecompressor().decompressobj().decompress(stored), 0, []
    while at < len(data):
        key_end = at + 4 + struct.unpack_from("<I", data, at)[0]
        end = key_end + 4 + struct.unpack_from("<I", data, key_end)[0]
        found.append((data[at + 4 : key_end], data[key_end + 4 : end]))
        at = end
    return found


def _flushes(folder: Path) -> Iterator[tuple[Path, Metadata]]:
    for path in sorted(folder.glob("v1/backupmeta/*.meta")):
        yield path, Metadata.FromString(path.read_bytes())


def _split(key: bytes) -> tuple[bytes, int]:
    groups = (key[at : at + 9] for at in range(0, len(key) - 8, 9))
    raw_key = b"".join(group[: 8 - (255 - group[8])] for group in groups)
    return raw_key, int.from_bytes(key[-8:], "big") ^ (2**64 - 1)


def _start_ts(record: bytes) -> tuple[int, int]:
    """Return the start timestamp of a write record, and the position after it."""
    end = next(at for at in range(1, len(record)) if record[at] < 128) + 1
    return sum((byte & 127) << 7 * n for n, byte in enumerate(record[1:end])), end


def changes(folder: Path, after_ts: int, through_ts: int) -> dict[bytes, bytes | None]:
    """Return the last value that the log gives each key in a time range; None is a delete."""
    families: dict[str, dict[tuple[bytes, int], bytes]] = {"write": {}, "default": {}}
    for _, metadata in _flushes(folder):
        for group in metadata.file_groups:
            for info in (each for each in group.parts if each.type):
                own = _records(folder, group.path, info)
                families[info.cf] |= {_split(key): value for key, value in own if value}
    found: dict[bytes, bytes | None] = {}
    for (key, ts), record in sorted(families["write"].items()):
        start_ts, at = _start_ts(record)
        if not after_ts < ts <= through_ts or record[:1] not in b"PD":
            continue
        if record[:1] == b"D":
            found[key] = None
        elif record[at : at + 1] == b"v":
            found[key] = record[at + 2 : at + 2 + record[at + 1]]
        else:
            found[key] = families["default"].get((key, start_ts), UNREADABLE)
    return found


def remove_flush(folder: Path, rng: random.Random) -> None:
    """Remove a `.meta` file together with its data files."""
    path, metadata = rng.choice(list(_flushes(folder)))
    for group in metadata.file_groups:
        (folder / group.path).unlink()
    path.unlink()


def keep_rows_of(folder: Path, table_id: int) -> None:
    """Leave only what a task with a filter for one table records: its rows and the meta keys."""
    for path, metadata in _flushes(folder):
        for group in metadata.file_groups:
            kept = [each for each in group.parts if each.is_meta or each.table_id == table_id]
            content = b""
            for info in kept:
                own = _records(folder, group.path, info)
                rows = [each for each in own if info.is_meta or _split(each[0])[0][9:11] == b"_r"]
                stored = _describe(info, rows)
                info.range_offset, info.range_length = len(content), len(stored)
                content += stored
            kept = [DataFileInfo.FromString(e.SerializeToString()) for e in kept if e.length]
            del group.parts[:]
            group.parts.extend(kept)
            group.length = len(content)
            (folder / group.path).write_bytes(content)
            if not kept:
                (folder / group.path).unlink()
        for group in [each for each in metadata.file_groups if not each.parts]:
            metadata.file_groups.remove(group)
        path.write_bytes(metadata.SerializeToString())


def _describe(info: DataFileInfo, records: list[Record]) -> bytes:
    """Make `info` describe `records`, and return their stored form."""
    size = struct.Struct("<I").pack
    plain = b"".join(size(len(key)) + key + size(len(value)) + value for key, value in records)
    info.sha256, info.length = hashlib.sha256(plain).digest(), len(plain)
    info.number_of_entries = len(records)
    if records:
        info.start_key, info.end_key = min(records)[0], max(records)[0]
    return zstandard.compress(plain)


def remove_record(folder: Path, rng: random.Random) -> None:
    """Remove one write record, and correct the metadata."""
    _edit(folder, rng, changes_value=False)


def change_value(folder: Path, rng: random.Random) -> None:
    """Change a byte in the value of a row or an index entry, and correct the metadata."""
    _edit(folder, rng, changes_value=True)


def _value_end(info: DataFileInfo, value: bytes) -> int:
    if info.cf == "default" or not value:
        return len(value)
    at = _start_ts(value)[1]
    is_short = value[:1] == b"P" and value[at : at + 1] == b"v" and value[at + 1]
    return at + 2 + value[at + 1] if is_short else 0


def _edit(folder: Path, rng: random.Random, *, changes_value: bool) -> None:
    parts = [(p, m, g, i) for p, m in _flushes(folder) for g in m.file_groups for i in g.parts]
    while True:
        path, metadata, group, info = rng.choice(parts)
        records = _records(folder, group.path, info)
        key, value = records[number := rng.randrange(len(records))]
        if changes_value and info.type and not info.is_meta and (end := _value_end(info, value)):
            records[number] = key, value[: end - 1] + bytes([value[end - 1] ^ 1]) + value[end:]
            break
        if not changes_value and info.cf == "write" and len(records) > 1:
            del records[number]
            break
    old, content = (folder / group.path).read_bytes(), b""
    for each in group.parts:
        stored = old[each.range_offset :][: each.range_length]
        if each == info:
            stored = _describe(each, records)
        each.range_offset, each.range_length = len(content), len(stored)
        content += stored
    group.length = len(content)
    (folder / group.path).write_bytes(content)
    path.write_bytes(metadata.SerializeToString())
