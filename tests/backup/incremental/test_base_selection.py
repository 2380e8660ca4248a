"""Test how an incremental backup selects its base, and the reasons given if there is none."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from bkctl.backup.pipeline import take_backup
from bkctl.codec.tso import compose, parse_timestamp
from bkctl.errors import UsageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import Report
from bkctl.storage.url import open_storage, parse_storage
from examples.tikv_store import CLUSTER_ID, TikvStore
from tests.support.stored_report import sealed
from tests.support.take_backup import Quiet, backup, files_of, request

pytestmark = pytest.mark.usefixtures("one_process")

DAY_MS = 86_400_000


def day(number: float) -> int:
    """Return the TSO that is `number` days after a fixed time."""
    return compose(1_700_000_000_000 + int(number * DAY_MS))


@pytest.fixture
def store(tmp_path: Path) -> Path:
    return make_store(tmp_path / "store")


def make_store(path: Path, store_id: int = 1, cluster_id: int = CLUSTER_ID) -> Path:
    with TikvStore(path, store_id, cluster_id) as tikv:
        for number in range(1, 9):
            key = b"key %d" % number
            tikv.must_prewrite_put(key, b"value", key, day(number) - 9)
            tikv.must_commit(key, day(number) - 9, day(number) - 5)
    return path


def follow(store: Path, repository: Path, end_ts: int, **options: Any) -> Report:
    return backup(store, repository, incremental=True, end_ts=end_ts, **options)


def test_incremental_backup_starts_where_the_chain_ends(store: Path, tmp_path: Path) -> None:
    repository = tmp_path / "repository"
    first = follow(store, repository, day(2))
    assert (first.start_ts, first.total_kvs, first.base) == (0, 2, "")
    assert "there is no earlier backup" in first.note
    second = follow(store, repository, day(3))
    assert (second.start_ts, second.total_kvs, second.base) == (day(2), 1, first.name)
    third = follow(store, repository, day(6))
    assert (third.start_ts, third.total_kvs, third.base) == (day(3), 3, second.name)
    assert third.name.endswith("-incr")


def test_failed_or_corrupt_backup_is_not_a_base(store: Path, tmp_path: Path) -> None:
    repository = tmp_path / "repository"
    first = follow(store, repository, day(2))
    second = follow(store, repository, day(3))
    (repository / second.name / "backupmeta").write_bytes(b"\xff")
    third = follow(store, repository, day(4))
    assert third.base == first.name
    (repository / third.name / "backupmeta").unlink()
    assert follow(store, repository, day(5)).base == first.name


def test_backup_with_missing_files_is_not_a_base(store: Path, tmp_path: Path) -> None:
    repository = tmp_path / "repository"
    first = follow(store, repository, day(2))
    second = follow(store, repository, day(3))
    next((repository / second.name).glob("*.sst")).unlink()
    assert follow(store, repository, day(4)).base == first.name
    next((repository / first.name).glob("*.sst")).unlink()
    report = follow(store, repository, day(5))
    assert (report.start_ts, report.base) == (0, "")
    assert f"{first.name} is corrupt: 1 of its" in report.note


def test_warning_names_an_intact_backup_that_cannot_be_a_base(store, tmp_path):
    follow(store, tmp_path / "r", day(2), name="first")
    path = tmp_path / "r" / "first" / "report.json"
    report = json.loads(path.read_text())
    lost = [each | {"region_id": 1, "reason": "no replica"} for each in report["covered"]]
    path.write_text(sealed(report | {"covered": [], "uncovered": lost}))
    asked, warnings = request(store, tmp_path / "r", incremental=True, end_ts=day(3)), []
    assert take_backup(asked, Quiet(), notify=warnings.append).start_ts == 0
    assert "first covers none of these keys. This backup therefore starts a new chain" in warnings


def test_new_chain_starts_when_the_full_backup_is_old(store: Path, tmp_path: Path) -> None:
    repository = tmp_path / "repository"
    kinds = [
        follow(store, repository, day(number), full_every=3 * 86400).start_ts == 0
        for number in range(1, 9)
    ]
    assert kinds == [True, False, False, True, False, False, True, False]


def test_end_ts_not_after_the_newest_backup_is_rejected(store: Path, tmp_path: Path) -> None:
    follow(store, tmp_path / "r", day(3))
    for end_ts in (day(3), day(2)):
        with pytest.raises(UsageError, match="nothing to back up"):
            follow(store, tmp_path / "r", end_ts)


def test_backup_with_a_future_end_ts_is_not_a_base(store: Path, tmp_path: Path) -> None:
    """Commits that came after it lie before its end, and no later one would bring them."""
    tomorrow = parse_timestamp("now") + compose(DAY_MS)
    first = follow(store, tmp_path / "r", tomorrow)
    second = follow(store, tmp_path / "r", parse_timestamp("now"))
    assert (second.start_ts, second.total_kvs) == (0, first.total_kvs)
    assert f"end timestamp of {first.name} was in the future" in second.note
    assert follow(store, tmp_path / "r", parse_timestamp("now")).base == second.name


def test_another_range_is_refused_and_another_cluster_starts_a_chain(
    store: Path, tmp_path: Path
) -> None:
    follow(store, tmp_path / "r", day(3))
    with pytest.raises(UsageError, match="is limited to the entire key range, and this one to"):
        follow(store, tmp_path / "r", day(4), start_key=b"key 3")
    other = make_store(tmp_path / "other", 2, cluster_id=7)
    first = follow(other, tmp_path / "r", day(4))
    assert (first.start_ts, first.note) == (0, "a full backup, because the cluster is new")
    assert follow(other, tmp_path / "r", day(5)).base == first.name


def test_rawkv_backup_is_not_a_base_for_transactional_data(store: Path, tmp_path: Path) -> None:
    backup(store, tmp_path / "r", end_ts=day(1), is_raw=True, name="raw", start_key=b"\xfe")
    with pytest.raises(UsageError, match="raw holds raw data"):
        follow(store, tmp_path / "r", day(4))


def test_each_store_in_a_repository_has_its_own_chain(tmp_path: Path) -> None:
    stores = [make_store(tmp_path / f"store-{number}", number) for number in (1, 2)]
    for number, store in enumerate(stores):
        first = follow(store, tmp_path / "r", day(2 + number), name=f"full-{number}")
        assert first.start_ts == 0
    for number, store in enumerate(stores):
        report = follow(store, tmp_path / "r", day(5), name=f"incr-{number}")
        assert report.base == f"full-{number}"


def test_incremental_with_start_ts_is_rejected(store: Path, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="--incremental cannot be used with"):
        follow(store, tmp_path / "r", day(4), start_ts=5)


def test_data_is_compared_with_the_base_if_gc_passed_start_ts(store: Path, tmp_path: Path) -> None:
    follow(store, tmp_path / "r", day(3), gc_safe_point=day(3))
    held = follow(store, tmp_path / "r", day(5), gc_safe_point=day(3), name="held")
    assert (held.start_ts, held.notes) == (day(3), ())
    with open_storage(parse_storage(str(tmp_path / "r"))) as storage:
        BackupDir(storage, "held").delete()
    same = follow(store, tmp_path / "r", day(5), gc_safe_point=day(3) + 1, name="same")
    assert same.notes == ()  # the very files of then are there: nothing was collected
    with open_storage(parse_storage(str(tmp_path / "r"))) as storage:
        BackupDir(storage, "same").delete()
    TikvStore(store).close()  # what went on until then is forgotten
    passed = follow(store, tmp_path / "r", day(5), gc_safe_point=day(3) + 1)
    assert all(each.is_compared for each in passed.covered)
    assert (passed.start_ts, passed.total_kvs) == (day(3), held.total_kvs)
    with pytest.raises(UsageError, match="there is no base backup to compare with"):
        backup(store, tmp_path / "r", start_ts=day(4), end_ts=day(6), gc_safe_point=day(5))
    with pytest.raises(UsageError, match="Specify a later --end-ts"):
        backup(store, tmp_path / "r", end_ts=day(6), gc_safe_point=day(6) + 1, name="full")


def test_most_recently_started_backup_is_resumed(store: Path, tmp_path: Path) -> None:
    repository = tmp_path / "r"
    follow(store, repository, day(2))
    stopped = take_backup(
        request(store, repository, incremental=True, end_ts=day(4)), Quiet(), lambda: True
    )
    assert stopped.status == "cancelled"
    resumed = follow(store, repository, day(5), resume_newest=True)
    assert (resumed.status, resumed.name, resumed.end_ts) == ("ok", stopped.name, day(4))
    assert sum(file.total_kvs for file in files_of(repository, resumed.name)) == 2
    # By its name, which was never begun, it is none.
    with pytest.raises(UsageError, match="nosuch: no such backup was started"):
        follow(store, repository, day(5), resume_newest=True, name="nosuch")
    # With nothing unfinished it is a new one.
    assert follow(store, repository, day(5), resume_newest=True).end_ts == day(5)
