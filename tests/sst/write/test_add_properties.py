"""Files with added table properties are accepted by RocksDB and by bkctl's validation."""

from __future__ import annotations

from pathlib import Path

import pytest
from rocksdict import BlockBasedOptions, ChecksumType, Options, Rdict

from bkctl.errors import CorruptionError
from bkctl.sst.check.validation import validate_sst
from bkctl.sst.format.file_reader import FileReader
from bkctl.sst.read.reader import SstReader
from bkctl.sst.write.add_properties import is_extensible, tail_with_properties
from tests.sst.rocks import records, write_sst

NOTED = {"tikv.a": b"1", "zz": b"\0" * 300}


def _with_filter(table: BlockBasedOptions, options: Options) -> None:
    table.set_bloom_filter(10, block_based=False)


@pytest.mark.parametrize("checksum", [ChecksumType.crc32c(), ChecksumType.xxh3()])
def test_properties_are_added_and_nothing_else(checksum: ChecksumType, tmp_path: Path) -> None:
    content = records(2000)
    path = write_sst(tmp_path / "a.sst", content, checksum=checksum, tune=_with_filter)
    with FileReader(path) as reader:
        sst = SstReader(reader, "a")
        ending = tail_with_properties(sst, NOTED)
        before, blocks = dict(sst.properties.user), dict(sst.meta_blocks)
    extended = tmp_path / "b.sst"
    extended.write_bytes(path.read_bytes()[: ending.offset] + ending.content)
    with FileReader(extended) as reader:
        validate_sst(reader, "b")
        sst = SstReader(reader, "b")
        assert dict(sst.properties.user) == before | NOTED
        assert list(sst.entries()) == content
        assert sst.meta_blocks.keys() == blocks.keys()
    database = Rdict(str(tmp_path / "db"), Options(raw_mode=True))
    database.ingest_external_file([str(extended)])
    assert list(database.items()) == content
    database.close()


def test_the_newest_format_has_to_be_rewritten(tmp_path: Path) -> None:
    path = write_sst(tmp_path / "a.sst", records(10), version=6)
    with FileReader(path) as reader:
        sst = SstReader(reader, "a")
        assert not is_extensible(sst)
        with pytest.raises(CorruptionError, match="format 6"):
            tail_with_properties(sst, NOTED)
