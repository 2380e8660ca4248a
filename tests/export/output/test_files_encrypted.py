"""Tests that export files from an encrypted store stay encrypted while they await upload."""

from __future__ import annotations

import io
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from bkctl.codec.encryption.cipher import random_cipher
from bkctl.codec.strings import ByteStrings
from bkctl.export.formats.csv_sql import CsvRows
from bkctl.export.model.raw_kv import ExportKeyFormat, pairs_table, raw_pairs
from bkctl.export.output.files import OutputFile, ParquetFile, TextFile
from bkctl.store.datadir.store_ident import API_V1

SECRET = b"nobody may read this" * 100
TABLE = pairs_table(ExportKeyFormat.ESCAPED, is_raw=True, api_version=API_V1)


@pytest.mark.parametrize("kind", ["csv", "parquet"])
def test_staged_files_are_encrypted_and_decrypt_correctly(tmp_path: Path, kind: str) -> None:
    cipher = random_cipher()
    output = OutputFile(tmp_path / "file", None, cipher)
    if kind == "csv":
        file = TextFile(output, CsvRows("pairs", TABLE.columns), "none")
    else:
        file = ParquetFile(output, TABLE.columns, frozenset(), "none")
    pairs = ByteStrings.of([b"zkey"]), ByteStrings.of([SECRET])
    file.write(raw_pairs(*pairs, API_V1, ExportKeyFormat.ESCAPED))
    finished = file.finish(sync=True)
    stored = finished.path.read_bytes()
    assert len(stored) == finished.size
    assert SECRET[:20] not in stored
    plain = cipher.at(finished.cipher_iv, 0).update(stored)
    if kind == "csv":
        assert plain == b'"key","value"\n"key","' + SECRET + b'"\n'
    else:
        assert pq.read_table(io.BytesIO(plain)).to_pylist() == [{"key": "key", "value": SECRET}]
