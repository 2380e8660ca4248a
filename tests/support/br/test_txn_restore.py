"""`br restore txn`, gone through step by step: which records of an archive get into the cluster.

Nothing of it is bkctl's but the reading of files. Functions are named after br's and TiKV's.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from bkctl.codec.proto import backup_pb2
from bkctl.sst.read.reader import FileReader, SstReader
from examples.make_store import END_TS, MID_TS
from tests.conftest import SampleStore
from tests.support.take_backup import backup, regions_from

Record = tuple[str, bytes, bytes]
Region = tuple[bytes, bytes]
LAST = b"\xff" * 10


def encode_bytes(key: bytes) -> bytes:
    groups = [key[at : at + 8] for at in range(0, len(key) + 1, 8)]
    return b"".join(each.ljust(8, b"\0") + bytes([247 + len(each)]) for each in groups)


def split(files: Iterable[backup_pb2.File], borders: set[bytes]) -> list[Region]:
    """Return the Regions after br's SplitKeysAndScatter, given the earlier split keys `borders`."""
    ends = [end for _, end in sorted({file.start_key: file.end_key for file in files}.items())]
    if encode_bytes(ends[0]) > encode_bytes(ends[-1] + b"\0"):
        raise ValueError("startKey > endKey")
    borders = borders | {encode_bytes(end) for end in ends if end}
    return list(pairwise([b"", *sorted(borders), b""]))


def restored(folder: Path, borders: set[bytes]) -> Iterator[Record]:
    """Yield the records that br's RunRestoreTxn would ingest, by file and overlapping Region."""
    meta = backup_pb2.BackupMeta.FromString((folder / "backupmeta").read_bytes())
    regions = split(meta.files, borders)
    for file in meta.files:
        with FileReader(folder / file.name) as reader:
            records = list(SstReader(reader, file.name).entries(b""))
        start, end = (key and encode_bytes(key) for key in (file.start_key, file.end_key))
        for low, high in regions:
            if (high and high <= start) or (end and end <= low):
                continue
            bound = min(high, LAST) if high else LAST
            yield from ((file.cf, *each) for each in records if low <= each[0][1:] <= bound)


def held(folder: Path) -> Iterator[Record]:
    """All records of an archive's files."""
    for path in folder.glob("*.sst"):
        family = path.stem.rpartition("_")[2]
        with FileReader(path) as reader:
            yield from ((family, *each) for each in SstReader(reader, path.name).entries(b""))


@pytest.mark.parametrize("start_ts", [0, MID_TS])
def test_all_that_an_archive_holds_gets_into_the_cluster(
    sample_store: SampleStore, tmp_path: Path, start_ts: int
) -> None:
    backup(
        sample_store.path,
        tmp_path,
        start_ts=start_ts,
        end_ts=END_TS,
        name="b",
        sst_max_size=2000,
        load_regions=regions_from(sample_store.region_map),
    )
    expected = sorted(held(tmp_path / "b"))
    assert expected
    keys = sorted({key[1:-8] for _, key, _ in expected})
    draw = random.Random(start_ts)
    for count in range(6):
        borders = set(draw.sample(keys, min(count, len(keys))))
        assert sorted(restored(tmp_path / "b", borders)) == expected


def test_br_fails_where_one_of_several_files_has_no_end() -> None:
    files = [backup_pb2.File(end_key=b"k"), backup_pb2.File(start_key=b"k")]
    with pytest.raises(ValueError, match="startKey > endKey"):
        split(files, set())
