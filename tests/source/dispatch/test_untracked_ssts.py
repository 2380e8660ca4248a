"""Test that a MANIFEST truncated between two records never causes silent data loss."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from bkctl.codec.log import TornTailError
from bkctl.errors import CorruptionError, SourceError
from bkctl.store.format.manifest import read_manifest
from tests.support.backup.store_copies import copy
from tests.support.generated_stores import generated_stores
from tests.support.oracles import read_oracle
from tests.support.soak import some
from tests.support.store.manifests import manifest_of
from tests.support.take_backup import backup

pytestmark = pytest.mark.thorough


def boundaries(manifest: Path) -> list[int]:
    content = manifest.read_bytes()
    found = []
    for length in range(1, len(content)):
        try:
            read_manifest(content[:length], manifest)
        except TornTailError:
            continue
        found.append(length)
    return found


@pytest.mark.parametrize("name", some("mvcc-long", soak=("mvcc-short",)))
def test_manifest_truncated_between_records_is_rejected_or_harmless(
    name: str, tmp_path: Path
) -> None:
    line = read_oracle(generated_stores() / f"{name}.oracle")[3]
    store = copy(name, tmp_path)
    manifest = manifest_of(store)
    whole = manifest.read_bytes()
    refused = 0
    for length in boundaries(manifest):
        manifest.write_bytes(whole[:length])
        try:
            report = backup(store, tmp_path / "repo", end_ts=line.end_ts, name=f"b{length}")
        except CorruptionError as e:
            refused += "MANIFEST" in str(e)
            continue
        except SourceError as e:
            assert "column family" in str(e)  # noqa: PT017 - cut before the families were made
            continue
        if report.status == "ok":
            assert (report.total_kvs, report.crc64xor) == (line.kvs, line.crc64xor)
    assert refused


def test_half_written_sst_file_is_ignored(tmp_path: Path) -> None:
    line = read_oracle(generated_stores() / "mvcc-long.oracle")[3]
    store = copy("mvcc-long", tmp_path)
    largest = max(store.glob("*.sst"), key=lambda path: path.stat().st_size)
    shutil.copy(largest, store / "000999.sst")
    shutil.copy(largest, store / "000998.sst")
    os.truncate(store / "000998.sst", 5000)
    report = backup(store, tmp_path / "repo", end_ts=line.end_ts)
    assert (report.status, report.total_kvs) == ("ok", line.kvs)
