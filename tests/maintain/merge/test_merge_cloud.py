"""Tests that merging a chain in a bucket is exact, uses bounded disk space and cleans up."""

from __future__ import annotations

from multiprocessing import util
from pathlib import Path
from typing import Any

import pytest

from bkctl.errors import StorageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.storage.url import open_storage, parse_storage
from tests.maintain.merge.chains import WEEK, generated_chain, merged, report_of, sums
from tests.storage.clouds import Endpoints, url_of
from tests.storage.gcs_sessions import GcsSessions
from tests.storage.servers import FaultProxy, one_in
from tests.support.backup.cloud_checks import FAULTS, assert_exact_and_stored, oracle
from tests.support.soak import some
from tests.support.take_backup import whole

pytestmark = [pytest.mark.thorough, pytest.mark.xdist_group("object-stores")]


NAMES = ["b0", "b1"]


@pytest.fixture(scope="module")
def prefix(endpoints: Endpoints, tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return the bucket prefix of a chain, b0 and b1, which each test merges under a new name.

    The chain has few files, because each takes many requests.
    """
    prefix = tmp_path_factory.mktemp("chain").name
    url = url_of("gcs", endpoints["gcs"], prefix)
    few: dict[str, Any] = {"load_regions": whole, "sst_max_size": 500_000}
    assert generated_chain("mvcc-long", url, cuts=[0, *WEEK[6:]], **few) == NAMES
    return prefix


def test_a_week_in_a_bucket_is_merged_exactly(
    endpoints: Endpoints, prefix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # What starts processes keeps its socket in a folder of its own, made when the first one starts.
    util.get_temp_dir()
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    url = url_of("gcs", endpoints["gcs"], prefix)
    report = report_of(merged(url, chain="b1", name="m", jobs=2, rate_limit=1 << 30))
    assert_exact_and_stored(report, oracle(3), url)
    assert report.merged_from == tuple(NAMES)
    assert not list(tmp_path.iterdir())
    assert merged(url, chain="m").report is None


@pytest.mark.parametrize("seed", some(soak=(7, 8, 9)))
def test_faults_on_one_request_in_ten_never_give_a_wrong_merge(
    endpoints: Endpoints, prefix: str, seed: int
) -> None:
    """What storages and backups do through faults is tested otherwise, too."""
    plain = url_of("gcs", endpoints["gcs"], prefix)
    proxy = FaultProxy(endpoints["gcs"], sessions=GcsSessions(), checks=True)
    with proxy.running():
        proxy.plan = one_in(10, seed, FAULTS)
        url = url_of("gcs", proxy.endpoint, prefix)
        try:
            report = merged(url, chain="b1", name=f"m{seed}", jobs=2).report
        except StorageError:
            report = None
    assert proxy.faults
    if report is not None and report.status == "ok":
        assert_exact_and_stored(report, oracle(3), plain)
        assert sums(report) == (oracle(3).kvs, oracle(3).bytes, oracle(3).crc64xor)
    else:
        with open_storage(parse_storage(plain)) as storage:
            assert not BackupDir(storage, f"m{seed}").is_complete()
