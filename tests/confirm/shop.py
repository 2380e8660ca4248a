"""A fake cluster with TiDB's tables, whose checksums come from RocksDB and its own reader."""

import json
import random

from tests.support.console import bkctl
from tests.support.fake_cluster.data import Change
from tests.support.fake_cluster.records import parse_write
from tests.support.source.running_stores import write_raft_logs
from tests.tidb.made import MadeTidb, index, number, row_key

NAMES = "orders", "items", "users"
BOUNDS = [b"t" + number(table_id) for table_id in range(101, 105)]


class Shop(MadeTidb):
    """Three tables of 150 rows, whose keys start with `prefix`."""

    def __init__(self, cluster, repository, prefix=b""):
        self.cluster, self.repository, self.prefix = cluster, repository, prefix
        self.rng = random.Random(1)
        super().__init__(None, 0)
        self.ids = [self.create_table("test", e, index_info=[index(1, "i")])["id"] for e in NAMES]
        for table_id in self.ids:
            for handle in range(150):
                self.insert(table_id, handle, self.rng.randbytes(9 if handle % 9 else 300), (1,))
        self.flush()
        self.change()

    def put(self, raw_key, value):
        if value is None:
            self.cluster.delete(self.prefix + raw_key)
        else:
            self.cluster.commit(
                self.prefix + raw_key, self.cluster.now(), self.cluster.now(), value
            )

    def change(self):
        """Update, delete and lock a row of each table."""
        for table_id in self.ids:
            updated, deleted, locked = self.rng.sample(range(150), 3)
            self.insert(table_id, updated, self.rng.randbytes(12))
            self.put(row_key(table_id, number(deleted)), None)
            self.cluster.commit_lock(self.prefix + row_key(table_id, number(locked)))

    def collect_garbage(self):
        """Move the safe point to now, and remove the old versions and all deletes, as GC does."""
        self.cluster.placement.safe_point = self.cluster.now()
        for store in self.cluster.state.stores.values():
            gone, decided = [], None
            for key, record in store.data.scan("write", b"z", b""):
                kind = parse_write(record).kind
                if key[:-8] == decided or kind != "P":
                    gone.append(Change("write", key, None))
                decided = key[:-8] if kind in "PD" else decided
            store.data.write(gone)
            store.data.compact()

    def flush(self):
        for store in self.cluster.state.stores.values():
            store.data.flush()

    def backup_words(self, *options):
        """Return the command line of a nightly backup."""
        write_raft_logs(self.cluster)
        dbs = (f"--db={self.cluster.store_path(each)}" for each in self.cluster.state.stores)
        how = "--pd", self.cluster.pd_address, "--jobs", 1, "--priority", "normal", "--json"
        return "backup", *dbs, *how, "--storage", self.repository, "--incremental", *options

    def run(self, *words):
        return bkctl(*words, "--storage", self.repository, "--json")

    def is_saved(self, *options):
        """Return whether `latest` has the cluster's data."""
        pairs = json.loads(self.run("scan", "latest", "--limit", 0, *options).stdout)["pairs"]
        saved = {bytes.fromhex(each["key"]): bytes.fromhex(each["value"]) for each in pairs}
        return saved == self.cluster.contents()
