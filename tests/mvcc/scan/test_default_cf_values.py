"""Tests that point lookups of sparse default CF values return the same values as a scan."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.codec.sorted_strings import common_with_previous
from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import versioned_key
from bkctl.mvcc.scan import default_cf_values as long_values
from bkctl.store.open_store import Source, SourceOptions
from bkctl.store.scan import batch_scan as column_scan
from bkctl.store.scan.batch_scan import ColumnScan
from examples.tikv_store import TikvStore
from tests.support.backup_model import History
from tests.support.mvcc.scans import scan
from tests.support.oracles import independent_stores, read_oracle
from tests.support.soak import some


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Make point lookups start early, and return a list that records whether each succeeds."""
    told: list[bool] = []
    lookup = ColumnScan.lookup

    def noted(self: ColumnScan, *args: object) -> object:
        values = lookup(self, *args)  # type: ignore[arg-type]
        told.append(values is not None)
        return values

    monkeypatch.setattr(ColumnScan, "lookup", noted)
    monkeypatch.setattr(column_scan, "SCAN_CHUNK", 1)
    monkeypatch.setattr(long_values, "_SAMPLE", 0)
    return told


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("store", "few"),
    some(("mvcc-long", 0), ("mvcc-long", 4), soak=(("mvcc-short", 0), ("mvcc-short", 4))),
)
def test_time_range_scans_are_exact(
    store: str, few: int, answers: list[bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(long_values, "_FEW", few)
    path = independent_stores() / store
    with Source(SourceOptions(path)) as source:
        for line in read_oracle(path.parent / f"{store}.oracle"):
            _, accounting, default_kvs = scan(source, line.start_ts, line.end_ts)
            assert (accounting.total_kvs, accounting.total_bytes, accounting.crc64xor) == (
                line.kvs,
                line.bytes,
                line.crc64xor,
            )
            assert default_kvs == line.default_kvs
    if store == "mvcc-long":
        assert all(answers)
        assert answers or few


@pytest.mark.parametrize("rows", [(0, 1, 2), (0, 2, 3, 6), (0, 2, 4, 6), (0, 3, 6), (1, 2), (6,)])
def test_wanted_values_are_found_among_other_versions(rows: tuple[int, ...]) -> None:
    versions = [(b"a", 2), (b"a", 1), (b"b", 1), (b"c", 3), (b"c", 2), (b"c", 1), (b"d", 1)]
    keys = ByteStrings.of([versioned_key(*each) for each in versions])
    keys.common = common_with_previous(keys)
    wanted = [keys[row] for row in rows]
    assert tuple(long_values._find(ByteStrings.of(wanted), keys)) == rows
    with pytest.raises(CorruptionError, match="missing from the default column family"):
        long_values._find(ByteStrings.of([versioned_key(b"a", 3), *wanted[1:]]), keys)


def changed_here_and_there() -> History:
    history = History()
    for i in range(2000):
        key = b"k%05d" % i
        history.must_prewrite_put(key, b"old" * 100, key, 10)
        history.must_commit(key, 10, 11)
    for i in range(0, 2000, 50):
        key = b"k%05d" % i
        history.must_prewrite_put(key, b"%05d" % i * 100, key, 20)
        history.must_commit(key, 20, 21)
    return history


def test_time_range_with_few_of_the_values_is_exact(answers: list[bool], tmp_path: Path) -> None:
    history = changed_here_and_there()
    with TikvStore(tmp_path / "store") as tikv:
        history.replay(tikv)
    expected = history.expected(15, 30)
    with Source(SourceOptions(tmp_path / "store")) as source:
        _, accounting, default_kvs = scan(source, 15, 30)
    assert answers
    assert all(answers)
    assert default_kvs == expected.default_kvs == 40
    assert (accounting.total_bytes, accounting.crc64xor) == (expected.bytes, expected.crc64xor)


def test_a_missing_value_is_corruption_that_names_its_key(
    answers: list[bool], tmp_path: Path
) -> None:
    with TikvStore(tmp_path / "store") as tikv:
        changed_here_and_there().replay(tikv)
        tikv.write_record(b"k01234", 25, b"P\x18")
    with (
        Source(SourceOptions(tmp_path / "store")) as source,
        pytest.raises(CorruptionError, match=r"6B30313233.*missing from the default column family"),
    ):
        scan(source, 15, 30)
    assert answers[-1] is False
