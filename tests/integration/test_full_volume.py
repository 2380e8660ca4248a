"""Slow backups of a busy TiKV on a volume that is 80% full are exact, and do not harm TiKV.

With BKCTL_SOAK set, TiKV runs under sysbench for an hour, during which ten backups are taken.
"""

import contextlib
import json
import os
import random
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.integration.cluster import Cluster, Settings
from tests.integration.maintenance import compact
from tests.integration.sql import DATABASE
from tests.integration.tools import assert_backup_equals, run_bkctl
from tests.support.soak import IS_SOAK

pytestmark = pytest.mark.cluster

BACKUPS, SECONDS = (10, 3600) if IS_SOAK else (2, 0)
VOLUME, FREE_SHARE, RESERVE_SHARE = 256 << 20, 0.2, 0.05
# The data is as large as the free space, so a backup that keeps all files open fills the volume.
DATA, VALUE = int(VOLUME * FREE_SHARE), 16 << 10
TIKV = """
    storage.reserve-space = "1MB"
    storage.reserve-raft-space = "1MB"
    raftstore.raft-log-gc-size-limit = "256KB"
    raftstore.raft-engine-purge-interval = "1s"
    raft-engine.target-file-size = "1MB"
    raft-engine.purge-threshold = "4MB"
    rocksdb.max-total-wal-size = "4MB"
    rocksdb.info-log-dir = "."
    raft-engine.enable-log-recycle = true
""" + "".join(
    f"""
    rocksdb.{family}.write-buffer-size = "64KB"
    rocksdb.{family}.max-compaction-bytes = "3MB"
    """
    for family in ("defaultcf", "writecf", "lockcf")
)


@contextlib.contextmanager
def small_volume(directory):
    """Mount an empty ext4 file system at `directory`."""
    if os.geteuid():
        pytest.skip("only root can mount a small volume")
    image = directory.with_suffix(".img")
    directory.mkdir()
    with image.open("wb") as file:
        file.truncate(VOLUME)
    subprocess.run(["mkfs.ext4", "-q", "-m0", "-b4096", "-O^has_journal", image], check=True)
    mounted = subprocess.run(["mount", "-o", "loop", image, directory], capture_output=True)
    if mounted.returncode:
        pytest.skip(f"cannot mount a small volume: {mounted.stderr.decode()}")
    try:
        (directory / "lost+found").rmdir()
        yield
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)
        image.unlink()


@contextlib.contextmanager
def sysbench(cluster):
    """Create the tables, and run sysbench's write transactions on one of them."""
    host, port = cluster.tidb.split(":")
    command = ["sysbench", "oltp_write_only", f"--mysql-host={host}", f"--mysql-port={port}"]
    command += ["--mysql-user=root", f"--mysql-db={DATABASE}", "--table-size=5000"]
    command += ["--mysql-ignore-errors=all", "--rand-type=uniform", "--create-secondary=off"]
    rng = random.Random(1)
    with cluster.sql() as sql:
        sql.run(f"CREATE DATABASE {DATABASE}")
        sql.run("SET GLOBAL tidb_enable_auto_analyze = OFF")
        sql.run(f"CREATE TABLE {DATABASE}.files (id INT PRIMARY KEY, content TEXT)")
        for first in range(0, DATA // VALUE, 16):
            rows = [(n, rng.randbytes(VALUE).hex()[:VALUE]) for n in range(first, first + 16)]
            sql.insert(f"{DATABASE}.files", rows)
    subprocess.run([*command, "prepare"], check=True, capture_output=True)
    with subprocess.Popen([*command, "--threads=2", "--rate=12", "--time=0", "run"]) as writer:
        try:
            yield
            assert writer.poll() is None
        finally:
            writer.kill()


def fill(store):
    """Make the volume 80% full, with a file that stands for other data."""
    filler = store / "other-data"
    filler.touch()
    usage = shutil.disk_usage(store)
    size = filler.stat().st_size + usage.free - int(usage.total * FREE_SHARE)
    assert size > 0, "TiKV alone takes more than 80% of the volume"
    with filler.open("r+b") as file:
        file.truncate(size)
        os.posix_fallocate(file.fileno(), 0, size)


def ssts(store):
    return {path.name for path in store.glob("db/*.sst")}


def back_up_during_compactions(cluster, storage, *options):
    """Return a throttled backup's report and messages, and the least share of free space."""
    (store,) = cluster.stores
    words = ["backup", "--db", store, "--pd", cluster.pd, "--storage", storage, "--json"]
    before, shares = ssts(store), []

    def has_ended():
        usage = shutil.disk_usage(store)
        shares.append(usage.free / usage.total)
        return backup.done()

    def has_begun():
        return backup.done() or len(list(storage.glob("2*/"))) > known

    def replace_files():
        cluster.wait_for("the snapshot", has_begun)
        compact(cluster)
        return len(before - ssts(store)) / len(before), backup.done()

    known = len(list(storage.glob("2*/")))
    with ThreadPoolExecutor() as pool:
        backup = pool.submit(run_bkctl, *words, "--read-limit", "1MiB", *options)
        replaced = pool.submit(replace_files)
        cluster.wait_for("the backup", has_ended)
    done = backup.result()
    return json.loads(done.stdout), done.stderr, min(shares), replaced.result()


def test_throttled_backups_are_exact_and_leave_tikv_its_space(release, tmp_path):
    if not shutil.which("sysbench"):
        pytest.skip("needs sysbench")
    cluster, storage = Cluster(tmp_path, release, Settings(tikv=TIKV)), tmp_path / "backups"
    (store,) = cluster.stores
    with small_volume(store), cluster:
        cluster.start()
        with sysbench(cluster):
            began, renewals = time.monotonic(), 0
            for number in range(BACKUPS):
                due = began + SECONDS * number / (BACKUPS - 1)
                cluster.wait_for("the next backup", lambda due=due: time.monotonic() >= due)
                fill(store)
                options = ["--incremental"] if number % 2 else []
                report, said, free, replaced = back_up_during_compactions(
                    cluster, storage, *options
                )
                renewals += said.count("taking a new snapshot")
                print(
                    f"{report['name']}: {free:.1%} free, {replaced} replaced, {renewals} renewals"
                )
                assert free > RESERVE_SHARE
                with cluster.sql() as sql:
                    assert_backup_equals(sql.truth(report["end_ts"]), storage)
    log = (tmp_path / "tikv1.log").read_text()
    assert "AlmostFull" not in log
    assert "AlreadyFull" not in log
    assert "No space left" not in log
    assert renewals
