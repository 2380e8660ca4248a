"""Tests that the SST table properties that bkctl computes match those of a real TiKV."""

from __future__ import annotations

import pytest

from bkctl.mvcc.entries.sst_properties import MvccPropertiesCollector, RangePropertiesCollector
from bkctl.sst.format.file_reader import FileReader
from bkctl.sst.read.reader import SstReader
from bkctl.sst.read.record_batches import record_columns
from tests.system.real_tikv.conftest import Unpacked

pytestmark = pytest.mark.thorough


def test_table_properties_match_tikvs(unpacked: Unpacked) -> None:
    most_versions = []
    for store in unpacked("dead3"):
        for path in (store / "db").glob("*.sst"):
            with FileReader(path) as reader:
                sst = SstReader(reader, path.name, ingested=True)
                theirs = sst.properties.user
                if sst.properties.num_deletions or "tikv.range_index" not in theirs:
                    continue
                sizes, versions = RangePropertiesCollector(), MvccPropertiesCollector()
                for keys, values in record_columns(sst):
                    sizes.add(keys, values)
                    if "tikv.num_rows" in theirs:
                        versions.add(keys, values)
            ours = sizes.properties()
            if "tikv.num_rows" in theirs:
                ours |= versions.properties()
                most_versions.append(sst.properties.user_u64("tikv.max_row_versions"))
            assert ours == {name: theirs[name] for name in ours}
    assert any(most > 1 for most in most_versions if most)
