"""Take a real cluster of three stores through PD's unsafe recovery.

The survivor misses a split, so the failed stores' disks have a quorum and the higher epoch.
"""

import re
import signal

import pymysql

SURVIVOR, FAILED = "tikv1", ("tikv2", "tikv3")
_RECOVERY = "admin/unsafe/remove-failed-stores"


def create_accounts(cluster):
    """Create the table that `write` fills, with its first rows."""
    with cluster.sql() as sql:
        sql.run("CREATE DATABASE IF NOT EXISTS shop")
        sql.run(
            "CREATE TABLE shop.account"
            " (id INT PRIMARY KEY, state VARCHAR(20), note TEXT, KEY (state))"
        )
    write(cluster, range(1, 301), "first")


def write(cluster, ids, state):
    """Write rows, as soon as their Regions have leaders. Every tenth has a long value."""

    def is_written():
        try:
            with cluster.sql() as sql:
                rows = ", ".join(f"({n}, '{state}', '{state * (n % 10 or 400)}')" for n in ids)
                sql.run(f"REPLACE INTO shop.account VALUES {rows}")
        except pymysql.OperationalError as error:
            print(error)
            return False
        return True

    cluster.wait_for("a write", is_written)


def _add_table(cluster):
    """Create a table, whose split gives the Region of the accounts a new ID."""
    with cluster.sql() as sql:
        sql.run("CREATE TABLE shop.note (id INT PRIMARY KEY)")
        sql.run("INSERT INTO shop.note VALUES (1)")


def _miss_writes_and_a_split(cluster):
    cluster.kill([SURVIVOR])
    write(cluster, range(1, 321), "lost")
    _add_table(cluster)
    with cluster.sql() as sql:
        sql.run("SET tidb_wait_split_region_finish = 0")
        assert sql.number("SPLIT TABLE shop.account BY (101), (201)") == 2
    write(cluster, range(1, 321), "lost")


def _recover(cluster):
    """Kill the other stores, and have PD go on with the survivor."""
    request = {"stores": [cluster.store_id(name) for name in FAILED]}
    cluster.kill(["tidb"], signal.SIGTERM)
    cluster.kill(FAILED)
    cluster.start(tidb=False, replicated=False, without=FAILED)
    cluster.wait_for("PD to miss the stores", lambda: cluster.tell_pd(_RECOVERY, request))

    def has_finished():
        stage = cluster.ask_pd(f"{_RECOVERY}/show")[-1]["info"].lower()
        assert not stage.startswith("unsafe recovery failed"), stage
        return stage == "unsafe recovery finished"

    def knows_all_regions():
        regions = cluster.ask_pd("regions")["regions"]
        starts, ends = ({each[key] for each in regions} for key in ("start_key", "end_key"))
        return bool(regions) and starts == ends

    cluster.wait_for("the recovery", has_finished)
    # PD forgets all Regions at the end, and TiDB does not start until they have reported again.
    cluster.wait_for("the Regions' heartbeats", knows_all_regions)
    cluster.start(replicated=False, without=FAILED)


def lose_two_stores(cluster):
    """Recover without the stores that alone have some writes, and write other rows afterwards."""
    _miss_writes_and_a_split(cluster)
    _recover(cluster)
    _add_table(cluster)  # The histories now have different Regions for the accounts.
    write(cluster, [*range(1, 281), 400], "current")
    with cluster.sql() as sql:
        states = sql.run("SELECT state, COUNT(*) FROM shop.account GROUP BY 1 ORDER BY 1")
    assert states == [(b"current", b"281"), (b"first", b"20")]


def left_out(done):
    """Return the names of the stores that a command says it does not read."""
    return sorted(set(re.findall(r"store \d+ \([^)]*(tikv\d)\) is not read", done.stderr)))
