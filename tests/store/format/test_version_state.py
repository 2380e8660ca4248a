"""Detecting ingested and dropped SST files from the MANIFEST of real RocksDB databases."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from bkctl.mvcc.format.keys import versioned_key
from bkctl.repository.backup_dir.report import Report, StoreLineage
from bkctl.store.format.version_state import Lineage, Span
from bkctl.store.open_store import Source, SourceOptions
from tests.support.backup_schedule import Nights, at
from tests.support.plain_readers import decode_report
from tests.support.soak import rounds


@pytest.fixture
def nights(tmp_path: Path) -> Iterator[Nights]:
    """A store with two files, whose keys overlap."""
    made = Nights(tmp_path)
    for key in (b"a", b"m", b"x"):
        made.put(key, 1)
    made.store.flush()
    made.put(b"c", 2)
    made.store.flush()
    yield made
    made.store.close()


def pinned(path: Path) -> Lineage:
    with Source(SourceOptions(path)) as source:
        return source.lineage


def moves(path: Path, then: Lineage) -> list[Span] | None:
    with Source(SourceOptions(path)) as source:
        return source.moves_since(then)


def span(first: bytes, last: bytes, minute: float) -> Span:
    return versioned_key(first, at(minute)), versioned_key(last, at(minute))


def test_writes_flushes_and_compactions_are_not_reported(nights: Nights) -> None:
    then = pinned(nights.store.path)
    assert moves(nights.store.path, then) == []
    nights.put(b"m", 3)
    nights.store.flush()
    nights.store.compact()
    nights.put(b"n", 4)
    assert moves(nights.store.path, then) == []


def test_an_ingested_file_is_reported(nights: Nights) -> None:
    then = pinned(nights.store.path)
    nights.ingest(1.5, b"imported", [b"d", b"e"])
    assert moves(nights.store.path, then) == [span(b"d", b"e", 1.5)]
    nights.store.compact()
    assert moves(nights.store.path, then) == [span(b"d", b"e", 1.5)]
    assert moves(nights.store.path, pinned(nights.store.path)) == []


def test_files_dropped_without_replacement_are_reported(nights: Nights) -> None:
    """This happens when TiKV drops all files in a key range at once."""
    nights.store.compact()
    then = pinned(nights.store.path)
    nights.drop(b"", b"zz")
    nights.store.compact()
    found = moves(nights.store.path, then)
    assert found
    assert min(found)[0] <= versioned_key(b"a", at(1))
    assert max(last for _, last in found) >= versioned_key(b"x", at(1))


def test_changes_are_unknown_after_a_restart(nights: Nights) -> None:
    then = pinned(nights.store.path)
    nights.restart()
    assert moves(nights.store.path, then) is None


def test_changes_are_unknown_after_reverting_to_an_older_copy(nights: Nights) -> None:
    """After a restart, the copy writes a MANIFEST with the same name but different edits."""
    path = nights.store.path
    nights.store.close()
    copy = shutil.copytree(path, path.with_name("copy"))
    nights.restart()
    nights.put(b"d", 3)
    nights.store.flush()
    then = pinned(path)
    nights.store.close()
    shutil.rmtree(path)
    copy.rename(path)
    nights.restart()
    assert pinned(path).manifest == then.manifest
    assert moves(path, then) is None  # it does not come as far
    for number in range(3):
        nights.put(b"e%d" % number, 4)
        nights.store.flush()
    assert pinned(path).edits > then.edits
    assert moves(path, then) is None


STEPS: dict[str, Callable[[Nights, int], None]] = {
    "put": lambda nights, number: nights.put(b"%03d" % number, 10 + number),
    "flush": lambda nights, number: nights.store.flush(),
    "compact": lambda nights, number: nights.store.compact(),
    "ingest": lambda nights, number: nights.ingest(1, b"i", [b"i%03d" % number]),
}


@pytest.mark.thorough
@settings(max_examples=rounds(3, 100), suppress_health_check=list(HealthCheck))
@given(st.lists(st.sampled_from(sorted(STEPS)), max_size=8), st.integers(0, 8))
def test_only_files_ingested_since_the_earlier_state_are_reported(
    tmp_path_factory: pytest.TempPathFactory, steps: list[str], pin_at: int
) -> None:
    nights = Nights(tmp_path_factory.mktemp("lineage"))
    then = pinned(nights.store.path)
    since: list[int] = []
    for number, step in enumerate(steps):
        if number == pin_at:
            then, since = pinned(nights.store.path), []
        STEPS[step](nights, number)
        if step == "ingest":
            since.append(number)
    expected = [span(b"i%03d" % number, b"i%03d" % number, 1) for number in since]
    assert moves(nights.store.path, then) == expected
    nights.store.close()


def test_the_state_survives_a_round_trip_through_a_report(nights: Nights) -> None:
    lineage = StoreLineage(1, pinned(nights.store.path))
    report = Report("b", "ok", "txn", 0, 10, 1, lineages=(lineage,))
    assert decode_report(report.to_json(), "b").lineages == (lineage,)
