"""Measure nightly backups of three real stores, to the GCS emulator, and print a table.

    python -m tests.integration.benchmark_nights DIR

This needs the programs of `make cluster-test`, and go-tpc. Each of two databases has its own chain.
A day moves the GC safe point as far as the holds allow, changes 1% of the pairs, and moves leaders.
Compaction is left to TiKV, whose levels and WAL are scaled down with the data. The first chains
hold GC with --gc-ttl, and the second do not. Every night is restored and compared with ADMIN
CHECKSUM.
"""

import json
import random
import selectors
import shutil
import socket
import socketserver
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import reduce
from operator import xor
from pathlib import Path
from statistics import mean

from bkctl.bench.measure import run_bkctl
from bkctl.clients.sql import SqlServer
from examples.benchmark.tpcc_workload import Workload
from tests.integration.cluster import Cluster, Settings
from tests.integration.maintenance import advance_safe_point, expire_holds
from tests.integration.programs import Release
from tests.storage.servers import gcs_server

WAREHOUSES, ROWS = 3, 1_000_000
NIGHTS = 7
DATABASES = ("tpcc", "skewed")
TIKV = """
    coprocessor.region-split-size = "16MB"
    coprocessor.region-max-size = "24MB"
    raftstore.region-split-check-diff = "4MB"
    raftstore.pd-heartbeat-tick-interval = "10s"
    gc.ratio-threshold = 1.1
    rocksdb.max-total-wal-size = "16MB"
"""
_TRANSACTIONS_PER_DAY = 480 * WAREHOUSES
_GC_POLL_SECONDS = 10


@contextmanager
def metered(endpoint, counts):
    """Yield a proxy of `endpoint` that counts bytes: `up`, `down`, and the `data` among those."""
    lock = threading.Lock()

    class Forwarder(socketserver.BaseRequestHandler):
        def handle(self):
            client, is_data = self.request, False
            with (
                socket.create_connection(("127.0.0.1", endpoint.rpartition(":")[2])) as server,
                selectors.DefaultSelector() as ready,
                suppress(ConnectionError),
            ):
                for source, target in ((client, server), (server, client)):
                    source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    ready.register(source, selectors.EVENT_READ, target)
                while chunk := (key := ready.select()[0][0]).fileobj.recv(1 << 20):
                    with lock:
                        if key.fileobj is client:
                            is_data = chunk.startswith(b"GET ") and b".sst?" in chunk
                            counts.update(up=len(chunk))
                        else:
                            counts.update(down=len(chunk), data=len(chunk) * is_data)
                    key.data.sendall(chunk)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Forwarder) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{proxy.server_address[1]}"
        finally:
            proxy.shutdown()


def load_tpcc(cluster):
    with cluster.sql() as sql:
        sql.run("SET GLOBAL tidb_enable_auto_analyze = OFF")
        command = [cluster.release.program("go-tpc"), "tpcc", "prepare", "--no-check", "-D", "tpcc"]
        command += ["-H", "127.0.0.1", "-P", cluster.tidb.split(":")[1], "-T", "3"]
        subprocess.run([*command, f"--warehouses={WAREHOUSES}"], check=True, capture_output=True)


def load_skewed(cluster):
    dice, rows = random.Random(0), cluster.home / "skewed.csv"
    with rows.open("w") as file:
        file.writelines(
            f"{n},{dice.randrange(10**9)},{dice.randbytes(48).hex()}\n" for n in range(ROWS)
        )
    with cluster.sql() as sql:
        sql.run("CREATE DATABASE IF NOT EXISTS skewed")
        sql.run("CREATE TABLE skewed.t (id BIGINT PRIMARY KEY, k BIGINT, c CHAR(96), KEY (k))")
        sql.run("IMPORT INTO skewed.t FROM %s WITH checksum_table = 'off'", str(rows))


def live_a_day(cluster, dice):
    advance_safe_point(cluster, obeys_holds=True)
    regions = cluster.ask_pd("regions")["regions"]
    for region in dice.sample(regions, len(regions) // 3):
        target = {
            "region_id": region["id"],
            "to_store_id": dice.choice(region["peers"])["store_id"],
        }
        cluster.tell_pd("operators", {"name": "transfer-leader", **target})
    time.sleep(_GC_POLL_SECONDS)
    with cluster.sql() as sql, Workload(SqlServer.at(cluster.tidb), "tpcc", 200, dice) as workload:
        with workload.running([]):
            time.sleep(_TRANSACTIONS_PER_DAY / 200)
        # Half of the updates go to 6% of the rows, which are scattered over the table.
        for _ in range(ROWS // 100 // 200):
            ids = [int(ROWS * dice.random() ** 4) * 7919 % ROWS for _ in range(200)]
            sql.run(
                "UPDATE skewed.t SET k = RAND() * 1e9, c = HEX(RANDOM_BYTES(48)) WHERE id IN %s",
                ids,
            )


class Schedule:
    """The backups of one database in one week."""

    def __init__(self, cluster, database, week, endpoint):
        self.cluster, self.database, self.endpoint = cluster, database, endpoint
        self.name = f"{database}-{week}"
        self.hold = ["--gc-ttl", "25h"] if week == "held" else []
        self.work = cluster.home / self.name
        self.work.mkdir(exist_ok=True)

    def back_up(self, prefix, *options):
        counts = Counter(up=0, down=0, data=0)
        with metered(self.endpoint, counts) as proxy:
            source = [*self.cluster.db_options, "--pd", self.cluster.pd, "--priority", "normal"]
            storage = ["--storage", f"gcs://bucket/{prefix}?endpoint={proxy}", "--jobs", 2]
            done = run_bkctl(["backup", *source, *storage, *options], self.work)
        report = json.loads(done.stdout)
        names = "end_ts", "size", "total_kvs", "repository_bytes_read"
        return {**counts, "cpu": round(done.cpu, 2), **{name: report[name] for name in names}}

    def night(self, day):
        tables = "--filter", f"{self.database}.*"
        night = self.back_up(self.name, *tables, "--incremental", *self.hold)
        if day and not self.hold:
            nothing = "--start-key", "t1_r1", "--end-key", "t1_r2"
            night["opening_cpu"] = self.back_up(f"{self.name}-opening", *nothing)["cpu"]
            night["full_cpu"] = self.back_up(f"{self.name}-full", *tables)["cpu"]
        return night

    def assert_restores(self, night):
        with self.cluster.sql() as sql:
            query = "SELECT tidb_table_id FROM information_schema.tables WHERE table_schema = %s"
            ids = [int(each) for (each,) in sql.run(query, self.database)]
            sql.run(f"SET tidb_snapshot = '{night['end_ts']}'")
            tables = ", ".join(f"{self.database}.{each}" for each in sql.table_names(self.database))
            sums = [tuple(map(int, row[2:4])) for row in sql.run(f"ADMIN CHECKSUM TABLE {tables}")]
        storage, copy = f"gcs://bucket/{self.name}?endpoint={self.endpoint}", self.work / "restored"
        run_bkctl(["restore", "--storage", storage, "--to", copy, "--jobs", 1], self.work)
        scan = ["backup", "--db", copy, "--region-map", "none", "--storage", "noop://", "--jobs", 1]
        scan += ["--start-key", f"t{min(ids)}", "--end-key", f"t{max(ids) + 1}"]
        found = json.loads(run_bkctl(scan, self.work).stdout)
        shutil.rmtree(copy)
        assert int(found["crc64xor"], 16) == reduce(xor, (each[0] for each in sums))
        assert found["total_kvs"] == sum(each[1] for each in sums)


def measure_week(cluster, week, dice):
    """Return the figures of a full backup and of the following nights, for each database."""
    results = {}
    with gcs_server() as endpoint, ThreadPoolExecutor() as threads:
        schedules = [Schedule(cluster, each, week, endpoint) for each in DATABASES]
        for day in range(NIGHTS + 1):
            if day:
                live_a_day(cluster, dice)
            with Workload(SqlServer.at(cluster.tidb), "tpcc", 3, dice) as busy, busy.running([]):
                nights = list(threads.map(Schedule.night, schedules, [day] * len(schedules)))
            list(threads.map(Schedule.assert_restores, schedules, nights))
            oldest = min(each.pop("end_ts") for each in nights)
            expire_holds(cluster, oldest - 1 if week == "held" else 1 << 63)
            for schedule, night in zip(schedules, nights, strict=True):
                print(schedule.name, day, night, flush=True)
                results.setdefault(schedule.name, []).append(night)
    return results


def shares(chain):
    """Return a mean night's traffic, downloaded data and CPU time, relative to a full backup."""

    def average(name):
        return mean(each[name] for each in chain[1:])

    traffic = (
        (average("up") + average("down")) / chain[0]["size"],
        average("data") / chain[0]["size"],
    )
    if "full_cpu" not in chain[-1]:
        return traffic
    opening = average("opening_cpu")
    return *traffic, (average("cpu") - opening) / (average("full_cpu") - opening)


def main(directory):
    with Cluster(directory, Release(), Settings(stores=3, tikv=TIKV)) as cluster:
        cluster.start()
        load_tpcc(cluster)
        load_skewed(cluster)
        dice = random.Random(1)
        results = measure_week(cluster, "held", dice) | measure_week(cluster, "default", dice)
    print("| Chain | Traffic both ways | Downloaded data | CPU time, without opening the stores |")
    print("|---|---:|---:|---:|")
    for name, chain in results.items():
        print("|", " | ".join([name, *(f"{each:.0%}" for each in shares(chain))]), "|")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]).resolve())
