"""The history of a real cluster, read over gRPC and from its stores, agrees with TiKV's reads."""

import contextlib
import random
import threading

import pytest

from bkctl.clients.kv.reading import pages_at, pairs_of
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.commands.history.sources import HistorySources, open_history
from bkctl.errors import GcPassedError
from bkctl.tidb.tablecodec import TablePart
from tests.integration.cluster import Cluster, Settings
from tests.integration.maintenance import collect_garbage, compact

pytestmark = pytest.mark.cluster

ROWS = 6000


@contextlib.contextmanager
def writer(cluster):
    """Update rows and split Regions until the block ends."""
    ended, rng = threading.Event(), random.Random(1)

    def write():
        with cluster.sql() as sql:
            while not ended.wait(0.005):
                one, other = rng.randrange(ROWS), rng.randrange(ROWS)
                sql.run("UPDATE shop.tickets SET n = n + 1 WHERE id IN (%s, %s)", one, other)
                if rng.random() < 0.02:
                    sql.run("SPLIT TABLE shop.tickets BY (%s)", one)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def read(sources, start_ts, end_ts):
    with open_history(sources, start_ts, end_ts) as history:
        table = next(each for each in history.schemas()[1] if each.name == "tickets")
        rows = TablePart(table.id)
        return rows, history.end_ts, list(history.changed(rows.prefix, rows.end))


def test_sources_agree_with_tikv(release, tmp_path):
    with Cluster(tmp_path, release, Settings(titan=True)) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            sql.run("CREATE DATABASE shop")
            sql.run("CREATE TABLE shop.tickets (id INT PRIMARY KEY, note TEXT, n INT DEFAULT 0)")
            sql.insert("shop.tickets", [(n, "x" * (n % 7 * 300), 0) for n in range(ROWS)])
            sql.run(f"SPLIT TABLE shop.tickets BETWEEN (0) AND ({ROWS}) REGIONS 5")
            start_ts = sql.tso()
            sql.run("UPDATE shop.tickets SET n = 100 WHERE id < 3000")
            sql.run("DELETE FROM shop.tickets WHERE id > 5500")
        compact(cluster)
        online, db = HistorySources(pd=cluster.pd), [str(each) for each in cluster.stores]
        with writer(cluster):
            for sources in (online, HistorySources(db=db, pd=cluster.pd)) * 2:
                rows, end_ts, found = read(sources, start_ts, None)
                assert read(online, start_ts, end_ts)[2] == found
            assert read(HistorySources(db=db), start_ts, end_ts)[2] == found
        with PdClient(cluster.pd) as pd:
            old, new = (
                dict(pairs_of(pages_at(StoreClient(pd), ts, rows.prefix, rows.end)))
                for ts in (start_ts, end_ts)
            )
        assert len(found) > 3000
        for each in found:
            assert old.pop(each.key, None) == each.before
            values = [each.before, *(one.value for one in each.versions if not one.is_lock)]
            assert new.pop(each.key, None) == values[-1]
        assert old == new
        services = cluster.ask_pd("gc/safepoint")["service_gc_safe_points"] or ()
        assert not [each for each in services if each["service_id"].startswith("bkctl")]

        collect_garbage(cluster)
        with pytest.raises(GcPassedError, match="--log"):
            read(online, start_ts, None)
        cluster.kill()
        with pytest.raises(GcPassedError, match="--log"):
            read(HistorySources(db=db), start_ts, None)
