"""A fake cluster in use, into which one table is restored."""

import pytest

from bkctl.clients.kv import one_phase
from tests.support.fake_cluster.importing import ImportService
from tests.support.restore.tables import expected_orders, in_use, restore, rows_of
from tests.tidb.made import number, row_key


class Site:
    def __init__(self, made, cluster, tidb, sql):
        self.made, self.cluster, self.tidb, self.sql = made, cluster, tidb, sql
        self.ingested, self.before = [], rows_of(cluster.contents())

    def restore(self, *options):
        options = "--filter", "shop.orders", "--jobs", "1", "--json", *options
        return restore(self.made, self.cluster, self.sql, *options)

    def statements(self, *starts):
        return [each for each in self.sql.statements if each.startswith(starts)]

    def after(self, start, action):
        def answer(statement):
            rows = self.tidb.answer(statement)
            if statement.startswith(start):
                action()
            return rows

        self.sql.answer = answer

    def write(self, handle):
        key = row_key(self.tidb.tables["shop", "orders"]["id"], number(handle))
        self.cluster.commit(key, self.cluster.now(), self.cluster.now(), b"theirs")

    def assert_exact(self, done):
        assert done.code == 0, done.stderr
        expected = self.before | expected_orders(self.tidb.tables["shop", "orders"]["id"])
        assert (rows_of(self.cluster.contents()), self.cluster.locks()) == (expected, {})


@pytest.fixture
def site(made, tmp_path, monkeypatch):
    apply = ImportService._apply

    def watch(service, region_id, metas):
        site.ingested.append((metas[-1].cf_name, service._store.is_importing))
        apply(service, region_id, metas)

    monkeypatch.setattr(ImportService, "_apply", watch)
    monkeypatch.setattr(one_phase, "_MOST_KEYS", 20)
    with in_use(made, tmp_path) as parts:
        yield (site := Site(made, *parts))
