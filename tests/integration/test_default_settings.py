"""The manual's cron lines and the rescue work with default settings and a gigabyte of uneven data.

`cluster.py` explains the four settings of TiKV that differ from the defaults. The tests run in this
order, and take one cluster through all states.
"""

import json
import shlex
import shutil
import sys

import pytest

from bkctl.bench import gauge
from tests.docs.blocks import find_command
from tests.integration import uneven_workload
from tests.integration.cluster import Cluster, Settings
from tests.integration.hosts import hosts_of
from tests.integration.maintenance import collect_garbage, compact, flush
from tests.integration.uneven_workload import LARGE_MAILS, SIZE, SMALL_MAILS
from tests.support.br.table_rules import TablesArchive
from tests.support.integration.checksums import checksums
from tests.support.integration.control_machine import ControlMachine

pytestmark = pytest.mark.cluster

_MOST_MEMORY = 300 << 20
_CRON_LINE = find_command("README.md", "backup --topology .*--full-every")
_DOCTOR = find_command("README.md", "doctor --topology")
_FLUSHES = r'tikv_engine_event_total(?={cf="default",db="kv",type="flush"})'
_ACCIDENTS = {
    "small rows": f"UPDATE shop.mail SET folder = 1 WHERE id < {SMALL_MAILS}",
    "all rows": "UPDATE shop.mail SET folder = 1",
    "deleted rows": "DELETE FROM shop.mail",
}


class MeasuredMachine(ControlMachine):
    """A control machine that keeps the memory of the last command's largest process in `peak`."""

    def run(self, line, *, code=0):
        result = self.home / "measured.json"
        words = sys.executable, "-I", "-S", gauge.__file__, str(result), "/bin/sh", "-c", line
        done = super().run(shlex.join(words))
        measured = json.loads(result.read_text())
        self.peak = measured["peak"]
        print(f"measured: {measured['seconds']:.0f} s, {self.peak >> 20} MiB: {line}")
        assert measured["code"] == code
        return done

    def run_in_little_memory(self, line):
        done = self.run(line)
        assert self.peak <= _MOST_MEMORY, line
        return done


@pytest.fixture(scope="module")
def user(release, tmp_path_factory):
    settings = Settings(stores=3, defaults=True)
    with Cluster(tmp_path_factory.mktemp("prod"), release, settings) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            uneven_workload.load(sql)
        flush(cluster)
        if release.version >= (7, 6):
            assert any(cluster.stores[0].rglob("*.blob")), "Titan is the default"
        with hosts_of(cluster, names_pd=True) as (hosts, _):
            user = MeasuredMachine(cluster, hosts)
            user.run("bkctl ranges --topology prod --ssh-accept-new")
            yield user


def change(user):
    with user.cluster.sql() as sql:
        uneven_workload.change(sql)


def run_cron_lines(user):
    """Run the README's cron line and then the tutorial's, none of which may send a mail."""
    done = user.run(_CRON_LINE)
    assert done.stdout + done.stderr == ""
    assert user.follow("Schedule it") == ""


def rescue(user):
    """Run the doctor and its command. Return its check of the rows, and the backup's checksums."""
    advice = json.loads(user.run(f"{_DOCTOR} --json").stdout)
    assert (advice["status"], advice["expected_exit_code"]) == ("ok", 0)
    user.run(advice["command"])
    user.run("bkctl verify --storage ./last --level deep")  # The pairs have these checksums.
    (meta,) = user.home.glob("last/*/backupmeta")
    saved = {
        name: (schema.crc64xor, schema.total_kvs, schema.total_bytes)
        for (_, name), (_, schema) in TablesArchive.in_folder(meta.parent).tables().items()
    }
    shutil.rmtree(user.home / "last")
    return advice["row_check"], saved


def assert_rescued(cluster, check, saved):
    """Assert that the doctor has checked all rows, and that its command has saved them."""
    assert saved == checksums(cluster)
    assert sum(size for _, _, size in saved.values()) > 0.95 * SIZE
    with cluster.sql() as sql:
        tables = sql.number(
            "SELECT COUNT(*) FROM information_schema.tables WHERE table_type = 'BASE TABLE'"
            " AND LOWER(table_schema) NOT LIKE '%_schema'"
        )
        rows = sum(sql.number(f"SELECT COUNT(*) FROM shop.{name}") for name in saved)
    assert check["checked_tables"] == tables
    assert check["rows"] >= rows  # TiDB's own tables keep changing.
    assert [each for each in check["skipped"] if each["database"] == "shop"] == []
    assert check["unconfirmed"] == []


def test_changes_in_the_memtable(user):
    flushes = user.cluster.tikv_metric(_FLUSHES)
    change(user)
    assert user.cluster.tikv_metric(_FLUSHES) == flushes > 0
    run_cron_lines(user)
    assert_rescued(user.cluster, *rescue(user))


@pytest.mark.parametrize("maintain", [flush, compact, collect_garbage])
def test_changes_in_files(user, maintain):
    change(user)
    maintain(user.cluster)
    run_cron_lines(user)
    assert_rescued(user.cluster, *rescue(user))


def test_a_killed_cluster(user):
    change(user)
    user.cluster.kill()
    try:
        rescued = rescue(user)
        # Stopped stores need no PD, so their backup is complete and has no warning.
        assert user.follow("Schedule it") == ""
    finally:
        user.cluster.start()
    assert_rescued(user.cluster, *rescued)


def test_the_chain_restores_to_the_checksums(user, release, tmp_path):
    kinds = [each.parent.name[-4:] for each in sorted(user.repository.glob("*/backupmeta"))]
    assert kinds == ["full"] + ["incr"] * 8
    with Cluster(tmp_path, release, Settings(defaults=True)) as target:
        target.start(tidb=False)
        user.follow("Restore it into a test cluster", target)
        assert user.peak <= _MOST_MEMORY
        target.start()
        assert checksums(target) == checksums(user.cluster)


def test_the_night_after_the_restart(user):
    run_cron_lines(user)


def test_a_restore_of_large_rows_needs_little_memory(user):
    cluster = user.cluster
    user.run_in_little_memory(
        f"bkctl restore latest --storage /srv/backups --pd {cluster.pd} --tidb {cluster.tidb}"
        " --filter shop.mail --rename shop.mail=shop.copy --verify"
    )
    with cluster.sql() as sql:
        digest = "SELECT COUNT(*), BIT_XOR(CRC32(CONCAT(id, folder, body))) FROM shop."
        assert sql.run(f"{digest}copy") == sql.run(f"{digest}mail")
        assert sql.number("SELECT COUNT(*) FROM shop.copy") > SMALL_MAILS + LARGE_MAILS // 2


@pytest.mark.parametrize("accident", _ACCIDENTS)
def test_an_undo_beside_large_rows_needs_little_memory(user, accident):
    cluster, before = user.cluster, checksums(user.cluster, "mail")
    with cluster.sql() as sql:
        since = sql.tso()
        # By default, TiDB gives a statement too little memory for these accidents.
        sql.run("SET tidb_mem_quota_query = 0")
        sql.run(_ACCIDENTS[accident])
        rows = sql.number("SELECT ROW_COUNT()")
        txn = json.loads(sql.run("SELECT @@tidb_last_txn_info")[0][0])["start_ts"]
    assert rows > 0.9 * SMALL_MAILS
    changes = f"bkctl changes --pd {cluster.pd}"
    assert str(txn) in user.run_in_little_memory(f"{changes} --start-ts {since}").stdout
    user.run_in_little_memory(f"{changes} --txn {txn} --format jsonl >changes.jsonl")
    with (user.home / "changes.jsonl").open("rb") as lines:
        assert sum(1 for _ in lines) == rows
    undo = f"bkctl undo --pd {cluster.pd} --txn {txn} --tidb {cluster.tidb}"
    user.run_in_little_memory(f"{undo} >undo.sql")
    user.run_in_little_memory(f"{undo} --apply")
    assert checksums(cluster, "mail") == before
