"""Test that large SST files are divided into sections at which a range can be split."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

from bkctl.codec import memcomparable
from bkctl.regions.plan import BackupRange
from bkctl.regions.region import Region, RegionEpoch
from bkctl.source.dispatch.split_ranges import balance, subdivided
from bkctl.sst.write.writer import Compression, SstWriter
from bkctl.store.format.manifest import LiveFile

KEYS = [memcomparable.encode(b"row%05d" % number) for number in range(4000)]
EVERYTHING = BackupRange(Region(1, b"", b"", RegionEpoch(1, 1)), b"", b"", is_raw=False)


def written(directory: Path) -> LiveFile:
    keys = [b"z" + key + bytes(8) for key in KEYS]
    writer = SstWriter(directory / "000007.sst", Compression("none"))
    writer.write(keys, [bytes(1000)] * len(keys))
    return LiveFile(7, "write", 6, writer.finish(sync=False).size, keys[0], keys[-1], 0)


def test_range_in_one_file_is_split_into_similar_pieces(tmp_path: Path) -> None:
    file = written(tmp_path)
    sections = subdivided([file], tmp_path, 2, 1)
    assert sum(section.size for section in sections) == file.size
    pieces = balance([EVERYTHING], sections, 2, 1)
    assert (pieces[0].start_key, pieces[-1].end_key) == (b"", b"")
    assert all(one.end_key == other.start_key for one, other in pairwise(pieces))
    rows = [0, *(KEYS.index(piece.start_key) for piece in pieces[1:]), len(KEYS)]
    assert all(100 <= stop - start <= 400 for start, stop in pairwise(rows))


def test_file_is_not_divided_if_it_is_small_or_there_is_one_job(tmp_path: Path) -> None:
    file = written(tmp_path)
    assert subdivided([file], tmp_path, 1, 1) == [file]
    assert subdivided([file], tmp_path, 2, file.size) == [file]


def test_unreadable_file_is_left_to_the_scan(tmp_path: Path) -> None:
    file = written(tmp_path)
    (tmp_path / file.name).write_bytes(bytes(file.size))
    assert subdivided([file], tmp_path, 2, 1) == [file]
    (tmp_path / file.name).unlink()
    assert subdivided([file], tmp_path, 2, 1) == [file]
