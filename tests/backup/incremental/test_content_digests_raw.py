"""Test incremental backup and restore of RawKV data without timestamps."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from bkctl.codec.encryption.cipher import Cipher
from bkctl.errors import UsageError
from bkctl.keys import KeyRange
from bkctl.repository.read.chain_reader import KeyState, open_chain
from bkctl.repository.retention.delete import plan_deletion
from bkctl.source.model.request import RegionMapLoader
from bkctl.storage.url import open_storage, parse_storage
from bkctl.store.datadir.store_ident import API_V1, API_V1TTL
from bkctl.store.open_store import SourceOptions
from bkctl.verify.against.comparison_plan import Against
from bkctl.verify.level import Level
from bkctl.verify.verifier import Verifier
from examples.tikv_store import TikvStore
from tests.maintain.merge.chains import merged, report_of, sums
from tests.support.backup.raw_pairs import KEYS, Pairs, read_out, regions, restored, take
from tests.support.soak import IS_SOAK, rounds, some
from tests.support.take_backup import Quiet, backup, cut_short, files_of

pytestmark = pytest.mark.thorough


def check(pairs: Pairs, repository: Path, name: str, load: RegionMapLoader) -> None:
    """Assert that the backup `name` passes a deep verification against the store."""
    with Verifier(parse_storage(str(repository)), Level.DEEP, 1) as verifier:
        found = verifier.verify(name, Quiet(), Against(SourceOptions(pairs.path), load))
        assert found.status == "ok", found


@pytest.mark.parametrize("seed", range(rounds(1, 40)))
@pytest.mark.parametrize("api_version", some(API_V1TTL, soak=(API_V1,)))
@pytest.mark.usefixtures("one_process")
def test_random_changes_are_restored(tmp_path: Path, seed: int, api_version: int) -> None:
    rng = random.Random(seed)
    pairs = Pairs(tmp_path / "store", rng, api_version)
    repository = tmp_path / "repo"
    nights = rounds(3, soak=6)
    for number in range(nights):
        pairs.play()
        borders = sorted(rng.sample(KEYS, rng.randint(0, 5)))
        size = rng.choice((1, 60, 1 << 20))
        report = take(pairs, repository, f"b{number}", *borders, sst_max_size=size)
        assert report.status == "ok", report
        assert bool(report.start_ts) is bool(number)
        expected = pairs.live()
        tail = 8 if api_version == API_V1TTL else 0
        values = {key: value[: len(value) - tail] for key, value in expected.items()}
        assert read_out(repository, f"b{number}") == values
        if IS_SOAK or number == nights - 1:
            assert restored(repository, tmp_path / f"r{number}", f"b{number}") == expected
            check(pairs, repository, f"b{number}", regions(*borders))
    full = take(pairs, tmp_path / "other", "full")
    assert sums(report_of(merged(repository, name="m", jobs=1))) == sums(full)
    assert restored(repository, tmp_path / "m", "m") == expected
    pairs.play()
    assert take(pairs, repository, "next").base == "m"
    assert restored(repository, tmp_path / "next", "next") == pairs.live()


@pytest.mark.usefixtures("one_process")
def test_only_changed_ranges_are_written(tmp_path: Path) -> None:
    pairs = Pairs(tmp_path / "store", random.Random(0), API_V1)
    repository = tmp_path / "repo"
    with TikvStore(pairs.path) as store:
        for key in KEYS:
            store.put_raw(key, b"v")
    full = take(pairs, repository, "full", sst_max_size=6)
    assert full.files > 10
    pairs.second += 1
    assert take(pairs, repository, "same").files == 0
    with TikvStore(pairs.path) as store:
        store.put_raw(b"a", None)
        store.put_raw(b"l", b"w")
    pairs.second += 1
    report = take(pairs, repository, "some", b"f")
    assert report.files == 2
    assert report.covered is not None
    assert len([each for each in report.covered if not each.start_ts]) == 2
    assert report.covered[0].keys.start_key == b""
    assert KeyRange(b"", b"") not in [each.keys for each in report.covered]


def test_resumed_backup_is_of_a_single_store_state(tmp_path: Path) -> None:
    pairs = Pairs(tmp_path / "store", random.Random(5), API_V1)
    same, changed, borders = tmp_path / "same", tmp_path / "changed", (b"c", b"e", b"g", b"i", b"k")

    def put(value: bytes | None) -> dict[bytes, bytes]:
        with TikvStore(pairs.path) as store:
            for key in KEYS[::2]:
                store.put_raw(key, value)
        return {key: value or b"" for key in KEYS[::2] if value is not None}

    put(b"base")
    for repository in (same, changed):
        take(pairs, repository, "full", *borders)
    pairs.second += 1
    put(None)
    options: dict[str, Any] = {"end_ts": pairs.now, "incremental": True, "batch_size": 1}
    options |= {"is_raw": True, "load_regions": regions(*borders), "name": "b"}
    cuts = [cut_short(pairs.path, repository, **options) for repository in (same, changed)]
    assert all(0 < cut.ranges.done < 6 for cut in cuts)
    report = backup(pairs.path, same, resume=True, **options)
    assert (report.status, report.resumed) == ("ok", cuts[0].ranges.done)
    later = put(b"later")
    report = backup(pairs.path, changed, resume=True, **options)
    assert (report.status, report.resumed) == ("ok", 0)
    assert restored(same, tmp_path / "to-same", "b") == {}
    assert restored(changed, tmp_path / "to-changed", "b") == later


@pytest.mark.usefixtures("one_process")
def test_backup_with_the_same_end_ts_does_not_replace_the_base(tmp_path: Path) -> None:
    """Its pairs are as of when it was taken, whatever end it was given."""
    pairs = Pairs(tmp_path / "store", random.Random(1), API_V1)
    repository, first = tmp_path / "repo", pairs.now
    for name, key, options in (
        ("full", b"a", {}),
        ("next", b"l", {"end_ts": first + 1}),
        ("again", b"a", {"incremental": False}),
    ):
        with TikvStore(pairs.path) as store:
            store.put_raw(key, name.encode())
        take(pairs, repository, name, b"f", **options)
    assert read_out(repository, "next") == {b"a": b"full", b"l": b"next"}
    with (
        open_storage(parse_storage(str(repository))) as storage,
        pytest.raises(UsageError, match="next depends on full"),
    ):
        plan_deletion(storage, ["full"], 0.0)


@pytest.mark.usefixtures("one_process")
def test_deleted_keys_do_not_reappear_if_a_report_is_lost(tmp_path: Path) -> None:
    pairs = Pairs(tmp_path / "store", random.Random(1), API_V1)
    repository = tmp_path / "repo"
    for name, value in (("full", b"v"), ("next", None)):
        pairs.second += 1
        with TikvStore(pairs.path) as store:
            store.put_raw(b"a", value)
            store.put_raw(b"l", b"v")
        take(pairs, repository, name, b"f")
    (repository / "next" / "report.json").unlink()
    with open_storage(parse_storage(str(repository))) as storage:
        answer = open_chain(storage, "next").get(b"a")
    assert answer.state is KeyState.NOT_COVERED
    assert "its report.json, which records the covered keys, is missing" in answer.remark


@pytest.mark.usefixtures("one_process")
def test_digests_depend_on_the_encryption_key(tmp_path: Path) -> None:
    pairs = Pairs(tmp_path / "store", random.Random(1), API_V1)
    with TikvStore(pairs.path) as store:
        store.put_raw(b"a", b"v")
    digests = set()
    for number, key in enumerate((None, b"1" * 16, b"2" * 16)):
        cipher = None if key is None else Cipher("aes128-ctr", key)
        repository = tmp_path / f"r{number}"
        take(pairs, repository, "full", cipher=cipher)
        pairs.second += 1
        assert take(pairs, repository, "incr", cipher=cipher).files == 0
        digests |= {file.content for file in files_of(repository, "full")}
    assert len(digests) == 3
