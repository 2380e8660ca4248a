"""`restore --pd` says what a backup of a newer TiDB needs, and warns of an unknown release."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.clients.release import Version
from bkctl.restore.cluster.checks.downgrade import check_downgrade
from bkctl.tidb.tablecodec import string_key
from bkctl.verdict.decision import Verdict
from bkctl.verdict.kinds import Overrule
from tests.restore.into_cluster import Archive, restore
from tests.support.br.log_writer import LogWriter
from tests.support.console import Outcome
from tests.support.fake_cluster.cluster import CLUSTER_ID, Cluster
from tests.support.inline_execution import inline
from tests.support.take_backup import backup
from tests.tidb.made import eb, index, row_key, row_v1, row_v2
from tests.tidb.stores import opened

pytestmark = pytest.mark.usefixtures("at_once")

BOOTSTRAP_KEY = string_key(b"BootstrapKey")
ID_KEY = row_key(20, b"\x01" + eb(b"cluster_id"))
UPDATE = (
    f"UPDATE mysql.tidb SET VARIABLE_VALUE = '{CLUSTER_ID}' WHERE VARIABLE_NAME = 'cluster_id';"
)
META_KEYS = "--start-key", "6D", "--end-key", "6E"

# The value of currentBootstrapVersion in each release, oldest first.
RELEASES = {
    (6, 3, 0): 94,
    (6, 4, 0): 98,
    (6, 5, 0): 109,
    (6, 5, 1): 110,
    (6, 5, 10): 110,
    (6, 6, 0): 134,
    (7, 0, 0): 139,
    (7, 1, 0): 146,
    (7, 1, 6): 146,
    (7, 2, 0): 169,
    (7, 3, 0): 172,
    (7, 4, 0): 176,
    (7, 5, 0): 179,
    (7, 5, 1): 179,
    (7, 5, 2): 180,
    (7, 5, 3): 181,
    (7, 5, 7): 181,
    (7, 6, 0): 182,
    (8, 0, 0): 195,
    (8, 1, 0): 198,
    (8, 1, 1): 199,
    (8, 1, 2): 199,
    (8, 5, 0): 218,
    (8, 5, 1): 219,
    (8, 5, 2): 220,
    (8, 5, 4): 220,
    (8, 5, 5): 223,
    (8, 5, 6): 227,
    (8, 5, 7): 230,
    (9, 0, 0): 254,
}


def make_backup(
    folder: Path, version: bytes, cluster_id: int | None = None, row=row_v2, **table: object
) -> tuple[Archive, int]:
    """Return a backup with this bootstrap version and this row in mysql.tidb, and its end."""
    store, tidb = opened(folder / "store")
    with store:
        tidb.insert(tidb.create_table("test", "t", cache_table_status=0, **table)["id"], 1, b"row")
        tidb.put(BOOTSTRAP_KEY, version)
        if cluster_id is not None:
            tidb.put(ID_KEY, row({2: b"%d" % cluster_id, 3: None}))
        end = tidb.mark()
    with inline():
        backup(folder / "store", folder / "backups", end_ts=end)
    return Archive(folder / "backups", ({}, tidb.at(end).pairs)), end


def describe_downgrade(version: int, target: Version | None) -> str:
    overrules = Verdict([Overrule.DOWNGRADE])
    return check_downgrade(lambda start, end: iter(()), version, target, overrules)


def statements(done: Outcome) -> list[str]:
    assert done.code == 0, done.stderr
    return [sql for each in done.document["settings"]["items"] for sql in each["sql"]]


def test_each_release_warns_of_exactly_the_higher_bootstrap_versions() -> None:
    for target, own in RELEASES.items():
        for version in RELEASES.values():
            assert bool(describe_downgrade(version, target)) == (version > own), (version, target)


@pytest.mark.parametrize(
    ("version", "target"),
    [
        *((185, (7, 5, 9)), (185, (7, 6, 0)), (205, (8, 2, 0)), (232, (8, 5, 7))),
        *((238, (8, 5, 12)), (300, (9, 0, 0)), (300, (10, 0, 0)), (254, None), (0, (6, 3, 0))),
    ],
)
def test_a_number_that_the_target_or_an_earlier_release_may_have_is_no_downgrade(
    version: int, target: Version | None
) -> None:
    assert not describe_downgrade(version, target)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("stored", "version", "warns"),
    [
        (b"230", "8.5.3", True),
        (b"230", "8.5.6-20260608", True),
        (b"230", "8.5.7", False),
        (b"230", "8.5.10", False),
        (b"text", "6.5.10", False),
    ],
)
def test_an_older_patch_release_gets_the_data_and_a_warning(
    stored: bytes, version: str, warns: bool, tmp_path: Path
) -> None:
    archive, _ = make_backup(tmp_path, stored)
    with Cluster(tmp_path / "cluster", stores=1, version=version) as cluster:
        for options in (("--dry-run",), ()):
            done = restore(archive, cluster, tmp_path, "--json", *options)
            assert done.code == 0, done.stderr
            assert ("which is 8.5.7 or later" in done.stderr) == warns
            assert ("downgrade" in str(done.document["settings"]["warnings"])) == warns
        assert cluster.contents() == archive.contents[1]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("stored", "fields", "version", "lacked"),
    [
        (b"218", {}, "8.1.2", "system tables"),
        (b"230", {"partial_condition_expr_string": "v > 1"}, "8.5.6", "partial index of test.t"),
        (b"230", {"is_global": True, "global_index_version": 1}, "8.5.5", "global index of test.t"),
        (b"220", {"is_global": True}, "8.5.3", "non-unique global index of test.t"),
        (b"230", {"is_global": True}, "8.5.4", ""),
        (b"230", {"is_global": True, "is_unique": True}, "8.5.3", ""),
    ],
)
def test_a_release_that_lacks_what_the_data_uses_is_refused(
    stored: bytes, fields: dict[str, object], version: str, lacked: str, tmp_path: Path
) -> None:
    archive, _ = make_backup(tmp_path, stored, index_info=[index(1, "i") | fields])
    with Cluster(tmp_path / "cluster", stores=1, version=version) as cluster:
        for options in (("--dry-run",), ()) if lacked else ():
            refused = restore(archive, cluster, tmp_path, *options)
            assert (refused.code, lacked in refused.stderr) == (2, True), refused.stderr
            assert not cluster.contents()
        done = restore(archive, cluster, tmp_path, "--overrule", "downgrade")
        assert done.code == (8 if lacked else 0), done.stderr
        assert cluster.contents() == archive.contents[1]


def test_steps_before_tidb_starts_are_safe_from_the_ingest_race(tmp_path: Path) -> None:
    archive, _ = make_backup(tmp_path, b"220")
    with Cluster(tmp_path / "cluster", stores=1, version="8.5.3") as cluster:
        for options in (META_KEYS, ("--filter", "test.t"), ("--into-nonempty",)):
            done = restore(archive, cluster, tmp_path, *options)
            assert (done.code, "19891" in done.stderr) == (0, False), done.stderr


def test_an_upgrade_in_the_log_counts_from_its_time(tmp_path: Path) -> None:
    archive, end = make_backup(tmp_path, b"220")
    log = LogWriter(tmp_path / "log", end - 1).without_filter()
    log.put(BOOTSTRAP_KEY, b"230", end + 10, end + 11)
    log.put(ID_KEY, row_v2({2: b"7", 3: None}), end + 10, end + 11)
    options = "--log", log.finish(end + 30), "--dry-run", "--json"
    with Cluster(tmp_path / "cluster", stores=1, version="8.5.3") as cluster:
        before = restore(archive, cluster, tmp_path, *options, "--at", end + 5)
        after = restore(archive, cluster, tmp_path, *options, "--at", end + 20)
    assert (statements(before), statements(after)) == ([], [UPDATE])
    assert "downgrade" not in before.stderr
    assert "newer than 8.5.3 (bootstrap version 230)" in after.stderr


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("version", "cluster_id", "options", "expected"),
    [
        (b"230", 7, (), [UPDATE]),
        (b"230", 7, META_KEYS, [UPDATE]),
        (b"230", CLUSTER_ID + 1, META_KEYS, [UPDATE]),
        (b"230", CLUSTER_ID, (), []),
        (b"220", 7, (), [UPDATE]),
        (b"220", None, (), []),
        (b"220", None, META_KEYS, []),
    ],
)
def test_the_id_of_another_cluster_gets_a_statement(
    version: bytes,
    cluster_id: int | None,
    options: tuple[str, ...],
    expected: list[str],
    tmp_path: Path,
) -> None:
    archive, _ = make_backup(tmp_path, version, cluster_id)
    with Cluster(tmp_path / "cluster", stores=1, version="8.5.7") as cluster:
        done = restore(archive, cluster, tmp_path, "--json", *options)
    assert statements(done) == expected
    assert ("cluster_id row of mysql.tidb" in done.stderr) == bool(expected)


@pytest.mark.thorough
@pytest.mark.parametrize("row", [row_v1, row_v2])
def test_the_id_that_another_pd_has_generated_is_corrected(row, tmp_path: Path) -> None:
    archive, end = make_backup(tmp_path, b"230", CLUSTER_ID + 1, row)
    backed_up = archive.contents[-1]
    with Cluster(tmp_path / "cluster", stores=1, version="8.5.7") as cluster:
        done = restore(archive, cluster, tmp_path, "--json")
        assert cluster.contents(end) == backed_up
        assert cluster.contents() == backed_up | {ID_KEY: row({2: b"%d" % CLUSTER_ID, 3: None})}
    assert (statements(done), "warning" in done.stderr) == ([], False)
    (item,) = done.document["settings"]["items"]
    assert (item["kind"], item["status"]) == ("cluster_id", "restored")


@pytest.mark.thorough
def test_a_later_time_can_be_restored_on_top_of_a_corrected_id(tmp_path: Path) -> None:
    archive, end = make_backup(tmp_path, b"230", CLUSTER_ID + 1)
    log = LogWriter(tmp_path / "log", end - 1).without_filter()
    log.put(BOOTSTRAP_KEY, b"230", end + 10, end + 11)
    later = "--log", log.finish(end + 30), "--at", end + 20, "--into-nonempty", "--verify"
    with Cluster(tmp_path / "cluster", stores=1, version="8.5.7") as cluster:
        for options in ((), later, later):
            assert statements(restore(archive, cluster, tmp_path, "--json", *options)) == []
            assert cluster.contents()[ID_KEY] == row_v2({2: b"%d" % CLUSTER_ID, 3: None})


@pytest.mark.thorough
@pytest.mark.parametrize(("version", "count"), [("9.5.0", 0), ("10.1.0", 1)])
def test_an_unknown_major_version_is_a_warning(version: str, count: int, tmp_path: Path) -> None:
    archive, _ = make_backup(tmp_path, b"220")
    as_new = "--as-new", "--filter", "test.t"
    with Cluster(tmp_path / "cluster", stores=1, version=version) as cluster:
        for options in (("--dry-run",), (), (*as_new, "--dry-run"), as_new):
            done = restore(archive, cluster, tmp_path, *options)
            assert done.code == 0, done.stderr
            assert done.stderr.count(f"does not know TiKV {version[:-2]},") == count
        assert cluster.contents() == archive.contents[1]
