"""One rejected row does not end an undo, and commits from before the cluster are not reverted."""

import pytest

from bkctl.clients.sql import SqlClient, SqlServer, StatementRejectedError
from bkctl.history.model import Version
from bkctl.history.undo.steps import SESSION_SETTINGS
from tests.export.tidb_server import running_tidb
from tests.history.undo import world as fake
from tests.tidb import made


@pytest.fixture
def world():
    world = fake.World(t="id a", u="id a")
    world.commit("INSERT INTO t VALUES (1, 1), (2, 666), (3, 3)", "INSERT INTO u VALUES (1, 1)")
    yield world
    world.close()


@pytest.mark.parametrize(
    ("code", "text", "ends"),
    [
        (1411, "Incorrect string value: 'disk full' for function inet_aton", False),
        (1105, "rejected", False),
        (1105, "tikv disk full: store_id:1", True),
        (1105, "no available connections", True),
        (1105, "rpc error: code = Unavailable desc = not leader", True),
        *((code, "", True) for code in (8120, 8176, 8229, 8249, 8251)),
        *((code, "", True) for code in (9005, 9006, 9008, 9012, 9013)),
    ],
)
def test_only_an_error_of_the_cluster_ends_the_undo(world, monkeypatch, code, text, ends):
    def run(self, statement, plain=fake._Transaction.run):
        if statement.startswith("INSERT") and "666" in statement:
            raise StatementRejectedError(text, code)
        return plain(self, statement)

    txn = world.commit("DELETE FROM t", "DELETE FROM u")
    monkeypatch.setattr(fake._Transaction, "run", run)
    if ends:
        with pytest.raises(StatementRejectedError):
            world.undo(txn)
        return
    assert [each.row for each in world.undo(txn).conflicts()] == ["`id` = 2"]
    assert (world.table("t"), world.table("u")) == ([(1, 1), (3, 3)], [(1, 1)])


@pytest.mark.parametrize(("seconds", "is_reverted"), [(-5, True), (5, False), (500, True)])
def test_commits_before_the_clusters_creation(world, monkeypatch, seconds, is_reverted):
    txn = world.commit("UPDATE t SET a = 0")
    world._clock = iter([txn + (60_000 << 18)])
    cluster_id = (txn >> 18) // 1000 + seconds << 32 | 12345
    monkeypatch.setattr(fake.MemoryHistory, "cluster_id", cluster_id, raising=False)
    plan = world.plan(txn)
    assert (plan.size, plan.is_exact) == (3 * is_reverted, is_reverted)


@pytest.mark.parametrize(
    ("leases", "is_reverted"), [([9], False), ([9, 20], False), ([-9, 9], True)]
)
def test_a_restore_into_an_older_cluster_is_noticed_or_assumed_not_to_have_happened(
    world, monkeypatch, leases, is_reverted
):
    txn = world.commit("INSERT INTO t VALUES (4, 4)")
    world._clock = iter([txn + 99])
    lease = made.row_v2({3: b"Current GC worker leader lease. (DO NOT EDIT)"})
    key = made.row_key(fake.MYSQL_TIDB.id, made.number(7))
    world._versions[key] = [Version(txn + each + 1, txn + each, lease) for each in leases]
    monkeypatch.setattr(fake.MemoryHistory, "cluster_id", 12345, raising=False)
    plan = world.plan(txn)
    assert (plan.size, plan.is_exact) == (is_reverted, is_reverted)
    assert any("br has restored" in each.text for each in plan.assumptions()) == is_reverted


@pytest.mark.thorough
def test_a_rejected_row_does_not_end_the_transaction_if_tidb_defers_unique_checks():
    settings = "SET tidb_constraint_check_in_place_pessimistic = 0", *SESSION_SETTINGS
    with running_tidb() as server, SqlClient(SqlServer("127.0.0.1", server.port), settings) as sql:
        sql.rows("CREATE TABLE test.t (a TINYINT)")
        with sql.transaction() as transaction:
            with pytest.raises(StatementRejectedError):
                transaction.run("INSERT INTO test.t VALUES (666)")
            transaction.run("INSERT INTO test.t VALUES (1)")
        assert not sql.rows("SELECT * FROM test.t")
