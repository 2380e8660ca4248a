"""Foreign keys between restored and live tables neither harm the live ones nor hide orphans."""

import pytest

from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.sql import SqlProblem, SqlServer
from tests.tidb.living import LivingTidb
from tests.tidb.made import name_of, number, row_key, row_v2
from tests.tidb.stores import opened

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

AUTO_INCREMENT = 512
KEY = {
    "fk_name": name_of("fk"),
    "ref_schema": name_of("shop"),
    "ref_table": name_of("customer"),
    "cols": [name_of("id")],
    "ref_cols": [name_of("id")],
    "version": 1,
}


@pytest.fixture(scope="module")
def backed_up(tmp_path_factory):
    """Return a repository with the tables customer and orders, and the models of their copies."""
    home = tmp_path_factory.mktemp("references")
    store, tidb = opened(home / "source")
    with store:
        tidb.create_database("shop")
        columns = tidb.create_table("shop", "unused")["cols"]
        columns[0]["type"]["Flag"] |= AUTO_INCREMENT
        customer = tidb.create_table("shop", "customer", cols=columns)
        orders = tidb.create_table("shop", "orders", fk_info=[KEY])
        tidb.put(row_key(orders["id"], number(1)), row_v2({2: b"x"}))
        end_ts = tidb.mark()
    options = "--region-map", "none", "--storage", home / "repo", "--end-ts", end_ts
    assert bkctl("backup", "--db", home / "source", *options).code == 0
    copies = [each | {"name": name_of(each["name"]["O"] + "_old")} for each in (customer, orders)]
    return home / "repo", [customer, orders, *copies]


class Site:
    def __init__(self, repository, cluster, tidb, sql):
        self.repository, self.cluster, self.tidb, self.sql = repository, cluster, tidb, sql

    def restore(self, *tables, code=0):
        """Restore tables, as copies if their names end in `_old`. Return the result."""
        options = []
        for name in tables:
            own = name.removesuffix("_old")
            options += ["--filter", f"shop.{own}"]
            options += ["--rename", f"shop.{own}=shop.{name}"] * (own != name)
        self.sql.statements.clear()
        target = "--pd", self.cluster.pd_address, "--tidb", self.sql.address
        done = bkctl("restore", "--storage", self.repository, *target, "--json", *options)
        assert done.code == code, done.stderr
        return done

    def added_keys(self):
        added = (each.split("`") for each in self.sql.statements if "FOREIGN KEY" in each)
        return [(words[3], words[11]) for words in added]


@pytest.fixture
def site(backed_up, tmp_path):
    repository, models = backed_up
    opened(tmp_path / "store-1")[0].close()
    with Cluster(tmp_path, stores=1) as cluster:
        tidb = LivingTidb(cluster, models)
        with SqlServer(tidb.answer) as sql:
            yield Site(repository, cluster, tidb, sql)


@pytest.mark.parametrize(
    ("live", "restored", "added"),
    [
        ((), ("customer", "orders"), [("orders", "customer")]),
        ((), ("customer", "orders_old"), [("orders_old", "customer")]),
        ((), ("customer_old", "orders"), [("orders", "customer_old")]),
        (("customer",), ("orders",), [("orders", "customer")]),
        (("customer",), ("orders_old",), []),
        (("customer",), ("customer_old", "orders"), [("orders", "customer")]),
        (("orders",), ("customer", "orders_old"), []),
        (("customer", "orders"), ("orders_old",), []),
        (("customer", "orders"), ("customer_old", "orders_old"), [("orders_old", "customer_old")]),
    ],
)
def test_no_foreign_key_joins_a_copy_and_a_live_table(site, live, restored, added):
    if live:
        site.restore(*live)
    done = site.restore(*restored)
    assert site.added_keys() == added
    notes = " ".join(note for table in done.document["tables"] for note in table["notes"])
    assert ("run: ALTER TABLE `shop`.`orders_old` ADD CONSTRAINT" in notes) == (not added)


@pytest.mark.parametrize(("live", "restored"), [("customer", "orders"), ("orders", "customer")])
@pytest.mark.parametrize("count", [0, 3])
def test_orphans_are_counted_in_both_directions(site, live, restored, count):
    site.restore(live)
    site.tidb.orphans = count
    done = site.restore(restored, code=8 if count else 0)
    (found,) = done.document["orphans"]
    assert (found["child"], found["parent"], found["rows"]) == (
        "shop.orders",
        "shop.customer",
        count,
    )
    assert ("without a row in shop.customer" in done.stderr) == bool(count)
    assert "_restoring_" not in found["query"]


def test_a_rejected_foreign_key_needs_attention(site):
    def answer(statement):
        if "FOREIGN KEY" in statement:
            raise SqlProblem(1822, "Missing index for constraint")
        return site.tidb.answer(statement)

    site.sql.answer = answer
    (problem,) = site.restore("customer", "orders", code=8).document["problems"]
    assert problem.endswith(next(each for each in site.sql.statements if "FOREIGN KEY" in each))


def test_a_count_that_fails_is_reported_with_its_query(site):
    site.restore("customer")

    def answer(statement):
        if statement.startswith("SELECT LOW_PRIORITY"):
            raise SqlProblem(8175, "Your query has been cancelled")
        return site.tidb.answer(statement)

    site.sql.answer = answer
    done = site.restore("orders", code=8)
    assert done.document["orphans"][0]["rows"] is None
    assert "were not counted" in done.stderr


def test_a_count_that_has_no_time_needs_attention(site, monkeypatch):
    site.restore("customer")
    monkeypatch.setattr("bkctl.restore.tidb.run.OPTIONAL_STEP_SECONDS", 0.0)
    (found,) = site.restore("orders", code=8).document["orphans"]
    assert (found["rows"], found["obstacle"]) == (None, "it would have delayed the restore")


@pytest.mark.parametrize(("restored", "is_raised"), [("customer", True), ("customer_old", False)])
def test_a_parent_reuses_no_id_of_a_live_child(site, restored, is_raised):
    site.restore("orders")

    def answer(statement):
        is_of_child = statement == "SELECT LOW_PRIORITY MAX(`id`) FROM `shop`.`orders`"
        return [(70_000,)] if is_of_child else site.tidb.answer(statement)

    site.sql.answer = answer
    site.restore(restored)
    steps = [each for each in site.sql.statements if each.endswith("=70001") or "RENAME" in each]
    assert [each.split()[0] for each in steps] == ["ALTER"] * is_raised + ["RENAME"]
