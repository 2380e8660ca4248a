"""Parquet files that wait to be finished do not all keep their rows in memory."""

from __future__ import annotations

from pathlib import Path

import pyarrow.parquet as pq
import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.export.model.raw_kv import ExportKeyFormat, pairs_table, raw_pairs
from bkctl.export.output.files import OutputFile, ParquetFile
from bkctl.store.datadir.store_ident import API_V1

TABLE = pairs_table(ExportKeyFormat.ESCAPED, is_raw=True, api_version=API_V1)
VALUE = b"v" * 1000


def test_only_one_waiting_file_buffers_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ParquetFile, "_deferred", None)

    def waiting(name: str) -> ParquetFile:
        file = ParquetFile(OutputFile(tmp_path / name, None), TABLE.columns, frozenset(), "none")
        pairs = ByteStrings.of([b"z" + name.encode()]), ByteStrings.of([VALUE])
        file.write(raw_pairs(*pairs, API_V1, ExportKeyFormat.ESCAPED))
        file.flush_if_backlogged()
        return file

    files = [waiting(name) for name in "abc"]
    assert [file.size < len(VALUE) for file in files] == [True, False, False]
    for file in files:
        path = file.finish(sync=False).path
        assert pq.read_table(path).to_pylist() == [{"key": path.name, "value": VALUE}]
    last = waiting("d")
    assert last.size < len(VALUE)
    last.abandon()
