"""Tests that reading ahead returns the file's bytes, and that a deep check reads them once."""

from __future__ import annotations

import random
import tracemalloc
from pathlib import Path

from bkctl.sst.check.verify import verify_sst
from bkctl.sst.write.writer import Compression, SstWriter
from bkctl.verify.files.read_ahead import ReadAheadFile
from tests.sst.table_builder import BytesReader


def test_any_sequence_of_reads_returns_the_files_bytes() -> None:
    rng = random.Random(1)
    content = rng.randbytes(3 << 20)
    reader, offset = ReadAheadFile(BytesReader(content)), 0
    for _ in range(300):
        length = rng.choice((0, 1, 5000, 400_000, 1_500_000))
        assert reader.read_at(offset, length) == content[offset : offset + length]
        anywhere = rng.randrange(len(content) + 10)
        offset = rng.choice((offset + length, offset + length // 2, anywhere))


def test_a_large_block_is_not_kept_after_it_is_read() -> None:
    reader = ReadAheadFile(BytesReader(bytes(20 << 20)))
    tracemalloc.start()
    try:
        for offset in (0, 8 << 20, 1):
            reader.read_at(offset, 8 << 20)
            assert tracemalloc.get_traced_memory()[0] < 2 << 20
    finally:
        tracemalloc.stop()


def test_a_well_compressed_file_is_read_once_in_large_requests(tmp_path: Path) -> None:
    rng = random.Random(2)
    writer = SstWriter(tmp_path / "a.sst", Compression())
    writer.write([b"z%04d" % i for i in range(700)], [rng.randbytes(4000) * 8 for _ in range(700)])
    writer.finish()
    reader = BytesReader((tmp_path / "a.sst").read_bytes())
    assert verify_sst(ReadAheadFile(reader), "a.sst") == []
    lengths = [min(length, reader.size - offset) for offset, length in reader.reads]
    assert sum(lengths) < 1.1 * reader.size
    assert len(lengths) <= 3 + (reader.size >> 20)
