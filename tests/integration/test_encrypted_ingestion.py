"""br and bkctl read the encrypted copies of tables that were ingested beside a log backup task.

BKCTL_KILLS sets the number of restores that are killed.
"""

import os
import random
import shutil
import signal

import pytest

from bkctl.codec.proto.log_backup_pb2 import IngestedSSTs
from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import assert_exports, bkctl, br, log_checkpoint, run_bkctl

pytestmark = pytest.mark.cluster

_TASK = "log backup task 'pitr'"
_SECRET = "a secret value"
_TABLES = {
    "orders": "(id INT PRIMARY KEY, k INT UNIQUE, v TEXT)",
    "parts": "(id INT PRIMARY KEY NONCLUSTERED, k INT, v TEXT) PARTITION BY HASH (id) PARTITIONS 2",
}
_METHODS = {"old": "aes256-ctr", "new": "aes128-ctr", "log": "aes192-ctr"}
# A fixture removes the variable before a test begins.
_KILLS = int(os.environ.get("BKCTL_KILLS", "5"))
# The workers are forked, so they count their steps in the same file.
_KILL = """
import os
from bkctl.restore.cluster.ingest import Loader
from bkctl.storage.br_folder import BrFolder
open({file!r}, "wb").close()
def step():
    with open({file!r}, "ab", buffering=0) as steps:
        steps.write(b".")
        if steps.tell() == {last}:
            os.killpg(0, 9)
def watch(owner, name):
    usual = getattr(owner, name)
    def watched(*given, **named):
        step()
        result = usual(*given, **named)
        step()
        return result
    setattr(owner, name, watched)
os.setpgid(0, 0)
watch(BrFolder, "_store"), watch(BrFolder, "delete_all"), watch(Loader, "load_all")
"""


class Site:
    """A cluster with a log backup task, and a repository whose backup `first` has lost tables."""

    def __init__(self, cluster, folder, *, is_log_encrypted):
        self.cluster, self.folder = cluster, folder
        self.log, self.repository = folder / "log", folder / "backups"
        for name, method in _METHODS.items():
            (folder / name).with_suffix(".key").write_text(
                name.encode().hex()[:2] * (int(method[3:6]) // 8)
            )
            (folder / name).with_suffix(".key").chmod(0o600)
        self.log_key = self.keys("log", group="--log.crypter") if is_log_encrypted else ()
        with cluster.sql() as sql:
            sql.run("CREATE DATABASE old")
            for name, columns in _TABLES.items():
                sql.run(f"CREATE TABLE old.{name} {columns}")
                sql.insert(f"old.{name}", [(n, n, _SECRET * (n % 30)) for n in range(1, 801)])
            self.back_up("first", "old")
            self.original = sql.truth(database="old")
            sql.run("DROP DATABASE old")
        br(cluster, "log", "start", "--task-name", "pitr", "-s", self.log, *self.log_key)

    def keys(self, *names, group="--crypter"):
        files = (e for name in names for e in (f"{group}.key-file", self.folder / f"{name}.key"))
        return f"{group}.method", _METHODS[names[0]], *files

    def back_up(self, name, *keys):
        stores = *self.cluster.db_options, "--pd", self.cluster.pd, "--priority", "normal"
        bkctl("backup", *stores, "--storage", self.repository, "--name", name, *self.keys(*keys))

    def back_up_with_br(self, name, key):
        br(self.cluster, "backup", "full", "-s", self.repository / name, *self.keys(key))

    def command(self, database, *keys):
        source = "first", "--storage", self.repository, "--filter", "old.*", *self.keys(*keys)
        target = "--pd", self.cluster.pd, "--tidb", self.cluster.tidb, "--rename", f"old={database}"
        return "restore", *source, *target, "--jobs", 1

    def restore(self, database, *keys):
        """Restore the tables, and return whether the log has got their files."""
        tables = bkctl(*self.command(database, *keys))["tables"]
        assert [each["checks"] for each in tables] == [["comparison"]] * len(_TABLES)
        (way,) = {(each["copied_to"], *each["written_for"]) for each in tables}
        return {(_TASK,): True, ("", _TASK): False}[way]

    def change(self, *databases):
        """Check and change restored tables, and return their rows once the log has them."""
        truths = []
        with self.cluster.sql() as sql:
            for database in databases:
                for name, table in sql.truth(database=database).tables.items():
                    assert table.rows == self.original.tables[name].rows
                for name in _TABLES:
                    sql.run(f"UPDATE {database}.{name} SET k = -k WHERE id < 50 OR id > 780")
                    sql.run(f"DELETE FROM {database}.{name} WHERE id BETWEEN 250 AND 270")
                truths.append(sql.truth(database=database))
        ts = truths[-1].ts
        self.cluster.wait_for("the log's checkpoint", lambda: log_checkpoint(self.log) > ts)
        return dict(zip(databases, truths, strict=True))

    def truncate(self, ts):
        for more in ((), ("--clean-up-compactions",)):
            br(self.cluster, "log", "truncate", "-s", self.log, "--until", ts, *more, "-y")

    def assert_br_restores(self, truths, log, base, key):
        places = "-s", log, "--full-backup-storage", self.repository / base
        at = "--restored-ts", max(each.ts for each in truths.values())
        with Cluster(self.folder / f"from-{base}", self.cluster.release, Settings()) as target:
            target.start()
            br(target, "restore", "point", *places, *at, *self.keys(key), *self.log_key)
            with target.sql() as sql:
                for database, truth in truths.items():
                    sql.assert_restored(truth, database)


@pytest.fixture
def source(release, tmp_path):
    if min(release.version, release.tidb_version) < (8, 5, 8):
        pytest.skip("earlier releases get transactions")
    settings = Settings(tikv='log-backup.max-flush-interval = "11s"')
    with Cluster(tmp_path / "source", release, settings) as cluster:
        cluster.start()
        yield cluster


@pytest.mark.parametrize("is_log_encrypted", [False, True], ids=["plaintext", "encrypted"])
def test_every_base_reads_the_log_before_and_after_a_rotation(source, tmp_path, is_log_encrypted):
    site = Site(source, tmp_path, is_log_encrypted=is_log_encrypted)
    site.back_up_with_br("br-old", "old")
    site.back_up("base", "old")
    assert site.restore("shop", "old")
    with source.sql() as sql:
        rotated_ts = sql.tso()
    site.back_up_with_br("br-new", "new")
    assert not site.restore("mixed", "new", "old")
    truths = site.change("shop", "mixed")
    copies = [each.read_bytes() for each in site.log.glob("v1/ext_backups/*/sst_files/*")]
    assert copies
    assert not any(_SECRET.encode() in each for each in copies)
    early = shutil.copytree(site.log, tmp_path / "early-log")
    site.truncate(rotated_ts)
    assert site.restore("late", "new", "old")
    late = truths | site.change("late")
    source.kill()
    site.assert_br_restores(truths, early, "br-old", "old")
    site.assert_br_restores(late, site.log, "br-new", "new")
    shutil.rmtree(site.repository / "br-new")  # As a base, it would make the copies unnecessary.
    keys = *site.keys("new", "old"), *site.log_key
    at = "--at", truths["mixed"].ts
    assert_exports(truths["shop"], "--storage", site.repository, "--log", early, *at, *keys)
    bkctl("verify", "--log", site.log, "--level", "deep", *keys)


def test_a_killed_restore_is_finished_by_the_same_command(source, tmp_path):
    site, steps = Site(source, tmp_path, is_log_encrypted=False), tmp_path / "steps"
    site.back_up("base", "old")
    run_bkctl(*site.command("whole", "old"), patch=_KILL.format(file=str(steps), last=0))
    points = random.Random(1).sample(range(1, steps.stat().st_size + 1), _KILLS)
    for last in points:
        killed = _KILL.format(file=str(steps), last=last)
        run_bkctl(*site.command(f"at{last}", "old"), patch=killed, exit_code=-signal.SIGKILL)
        assert site.restore(f"at{last}", "old")
    truths = site.change("whole", *(f"at{last}" for last in points))
    assert all(each.tables.keys() == _TABLES.keys() for each in truths.values())
    records = [*site.log.glob("v1/ext_backups/*/extbackupmeta")]
    assert [IngestedSSTs.FromString(e.read_bytes()).finished for e in records] == [True] * len(
        truths
    )
    assert [*site.log.glob("v1/*LOCK*"), *site.log.glob("v1/*probe*")] == []
    whole = shutil.copytree(site.log, tmp_path / "whole-log")
    site.truncate(max(each.ts for each in truths.values()))
    assert [*site.log.glob("v1/ext_backups/*/sst_files/*")] == []
    source.kill()
    site.assert_br_restores(truths, whole, "base", "old")
