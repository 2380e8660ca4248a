"""A store and its repository, on which commands run in turn."""

from __future__ import annotations

import copy
import shutil
import time

import pytest

from bkctl.codec.tso import compose
from examples.tikv_store import TikvStore
from tests.support.console import bkctl
from tests.tidb.made import MadeTidb

KEY = "--crypter.method", "aes128-ctr", "--crypter.key"


class Site:
    """A store that got one row per table on each of the last 40 days, and its repository."""

    def __init__(self, folder):
        self.db, self.repo, self.now = folder / "store", folder / "repo", time.time()
        with TikvStore(self.db) as store:
            store.set_regions([(2, b"", b"", 5)])
            tidb = MadeTidb(store, self.ts(50))
            tables = [tidb.create_table("test", name)["id"] for name in "ab"]
            for age in range(40, 0, -1):
                tidb.ts = self.ts(age - 0.5)
                for table_id in tables:
                    tidb.insert(table_id, age, b"value")
            store.flush()

    def ts(self, age):
        return compose(int((self.now - age * 86400) * 1000))

    def run(self, *args):
        return bkctl(*args, "--storage", self.repo)

    def backup(self, name, age, *options):
        what = "--db", self.db, "--name", name, "--end-ts", self.ts(age)
        done = self.run("backup", *what, "--warnings-only", "--json", *options)
        assert done.code == 0, done.stderr
        return done

    def flip(self, name):
        """Corrupt the files of a backup, or repair them again."""
        for path in (self.repo / name).glob("*.sst"):
            data = path.read_bytes()
            path.write_bytes(data[:9] + bytes([data[9] ^ 1]) + data[10:])

    def names(self):
        return {each.parent.name for each in self.repo.glob("*/backupmeta")}


@pytest.fixture(scope="module")
def backed_up(tmp_path_factory):
    site = Site(tmp_path_factory.mktemp("site"))
    site.backup("old", 30)
    site.backup("full", 5)
    site.backup("incr", 4, "--incremental")
    return site


@pytest.fixture
def site(backed_up, tmp_path):
    """Return a site with its own copy of the repository. All tests read the same store."""
    site = copy.copy(backed_up)
    site.repo = shutil.copytree(backed_up.repo, tmp_path / "repo")
    return site
