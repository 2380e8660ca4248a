"""A restore gives log backups and changefeeds the rows, and leaves the cluster as it found it."""

import threading

import pytest

from bkctl.clients.kv import one_phase
from bkctl.errors import ClusterError, UsageError
from bkctl.restore.tidb import complete_tables, load_methods
from bkctl.restore.tidb.loading import load as insert
from bkctl.restore.tidb.objects.publish_tables import publish
from bkctl.restore.tidb.settings import set_statistics
from tests.support.fake_cluster import writing
from tests.support.fake_cluster.sql import SqlProblem
from tests.support.restore.site import site
from tests.support.restore.subscribers import FEED, LOG, feed
from tests.support.restore.tables import expected_orders, made, rows_of

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]
__all__ = ["made", "site"]

FILTERED_LOG = {b"/tidb/br-stream/info/pitr": b"", b"/tidb/br-stream/ranges/pitr/t1": b"t2"}


@pytest.mark.parametrize(
    ("etcd", "is_ingested", "is_renamed"),
    [
        ({}, True, True),
        (LOG, False, True),
        (feed(), False, True),
        (feed("shop.*", state="stopped"), False, True),
        (feed("other.*"), True, True),
        (feed("shop.orders", state="finished"), True, True),
        (feed("SHOP.orders", exact_case=True), True, True),
        (feed("SHOP.orders"), False, False),
        (feed("shop.*", "!shop.orders"), False, False),
        (feed("shop.*", sink="kafka://broker"), False, False),
        (feed("shop.*", events=[{"ignore-event": ["rename table"]}]), False, False),
        (feed(routes=[(["shop.*"], "copy", "{schema}_{table}")]), False, True),
        (feed(routes=[(["shop.orders"], "", ""), (["other.*"], "a", "b")]), False, True),
        (feed(routes=[(["shop.orders"], "copy", ""), (["*.*"], "rest", "")]), False, False),
        (feed(routes=[(["shop.*"], "", "everything")]), False, False),
        (feed(routes=[(["shop.*"], "{table}", "")]), False, False),
        (feed(routes=[(["shop.*"], "", "x" * 50 + "{table}")]), False, False),
        (feed("@rules.txt"), False, False),
        ({FEED: b"?"}, False, False),
    ],
)
def test_the_method_suits_the_subscribers(site, etcd, is_ingested, is_renamed):
    site.cluster.placement.etcd = etcd
    site.assert_exact(done := site.restore())
    assert set(site.ingested) == ({("write", False)} if is_ingested else set())
    assert bool(site.statements("RENAME")) == is_renamed
    assert ("Keep the application away" in done.stderr) != is_renamed
    assert (done.document["subscriber_warnings"], site.cluster.is_normal) == ([], True)


@pytest.mark.parametrize("events", [None, [{"ignore-event": ["drop table"]}]])
def test_a_standby_that_may_have_kept_the_table_is_named_before_any_write(site, events):
    site.cluster.placement.etcd = feed("shop.*", events=events)
    assert ("still has newer rows" in site.restore("--dry-run").stderr) == bool(events)
    site.after("CREATE TABLE", lambda: reject(9005))
    assert ("still has newer rows" in site.restore().stderr) == bool(events)


def test_the_plan_names_the_subscribers_on_every_page_of_etcd(site):
    others = {b"/tidb/cdc/a/%d" % number: b"" for number in range(40)}
    site.cluster.placement.etcd = others | LOG | feed()
    planned = site.restore("--dry-run").document["tables"][0]
    assert planned["written_for"] == ["log backup task 'pitr'", "TiCDC changefeed 'standby'"]


def test_a_large_table_is_written_as_transactions(site, monkeypatch):
    monkeypatch.setattr(load_methods, "MOST_BYTES", 100)
    site.cluster.placement.etcd = LOG | feed()
    site.assert_exact(done := site.restore("--overrule", "changefeed"))
    assert "--overrule log-task --overrule changefeed" in done.stderr
    assert (site.ingested, done.document["subscriber_warnings"]) == ([], [])


def test_a_large_table_is_ingested_only_while_every_hazard_is_overruled(site, monkeypatch):
    monkeypatch.setattr(load_methods, "MOST_BYTES", 100)
    site.cluster.placement.etcd = LOG | feed()
    both = "--overrule", "log-task", "--overrule", "changefeed"
    warnings = site.restore("--dry-run", *both).document["subscriber_warnings"]
    assert "take a full backup" in warnings[0]
    with monkeypatch.context() as patch:
        patch.setattr(insert.TableLoader, "load", lose_store)
        assert site.restore(*both).code == 1
    refused = site.restore("--resume")
    assert (refused.code, site.ingested, "DROP TABLE" in refused.stderr) == (2, [], True)
    done = site.restore("--resume", *both)
    assert (done.code, [done.stderr.count(each) for each in warnings]) == (8, [2, 2])
    assert site.ingested


def test_a_slow_load_continues_by_ingestion_as_advised(site, monkeypatch):
    monkeypatch.setattr(load_methods, "MOST_BYTES", 100)
    site.cluster.placement.etcd = LOG
    with monkeypatch.context() as patch:
        patch.setattr(one_phase, "rest_after", lose_store)
        assert site.restore().code == 1
    done = site.restore("--overrule", "log-task")
    assert (done.code, bool(site.ingested)) == (8, True), done.stderr
    expected = site.before | expected_orders(site.tidb.tables["shop", "orders"]["id"])
    assert rows_of(site.cluster.contents()) == expected


def test_a_replicated_table_that_may_have_duplicates_is_refused(site, monkeypatch):
    monkeypatch.setattr(load_methods.BackedUpTables, "may_have_duplicates", lambda *_: True)
    site.cluster.placement.etcd = feed("shop.*")
    assert [site.restore(*each).code for each in (["--dry-run"], [])] == [2, 2]
    assert site.statements("CREATE") == []
    assert site.restore("--overrule", "changefeed").code == 8


def lose_store(*given):
    raise ClusterError("the store is gone")


def test_a_log_task_with_a_filter_cannot_get_a_new_table(site):
    site.cluster.placement.etcd = FILTERED_LOG
    assert "To log shop.orders, start a new task" in site.restore("--dry-run").stderr


@pytest.mark.parametrize(("end", "code"), [(b"t\x80", 0), (b"t\x81", 8)])
def test_a_filtered_log_task_needs_attention_if_it_observed_the_old_table(site, end, code):
    ranges = {b"/tidb/br-stream/ranges/pitr/t1": end}
    site.cluster.placement.etcd = FILTERED_LOG | ranges
    assert site.restore().code == code


def test_replicated_tables_are_renamed_one_by_one(site):
    site.cluster.placement.etcd = feed()
    assert site.restore("--filter", "shop.by_id").code == 0
    assert len(site.statements("RENAME")) == 2


def test_a_changefeed_that_begins_during_the_restore_is_not_stopped(site):
    etcd = site.cluster.placement.etcd = {}
    site.after("ADMIN CHECK", lambda: etcd.update(feed("shop.orders")))
    assert (site.restore().code, site.statements("RENAME")) == (5, [])


@pytest.mark.parametrize(("late", "code"), [(LOG, 8), (feed(), 8), (feed("other.*"), 0)])
def test_a_subscriber_that_begins_during_an_ingestion_needs_attention(site, late, code):
    etcd = site.cluster.placement.etcd = {}
    site.after("CREATE TABLE", lambda: etcd.update(late))
    done = site.restore()
    assert (done.code, "because they are ingested" in done.stderr) == (code, bool(code))


@pytest.mark.parametrize("etcd", [LOG, feed("shop.orders")])
def test_a_load_is_resumed_after_each_transaction(site, etcd, monkeypatch):
    site.cluster.placement.etcd, commit, keys = etcd, writing._committed, []

    def count(request, commit_ts):
        keys.append(sum(each.key.startswith(b"t") for each in request.mutations))
        return commit(request, commit_ts)

    monkeypatch.setattr(writing, "_committed", count)
    monkeypatch.setattr(
        one_phase, "rest_after", lambda e: e.one_pc_commit_ts and keys[-1] and lose_store()
    )
    done = site.restore()
    for _ in expected_orders(1):
        if "the store is gone" in done.stderr:
            done = site.restore("--resume")
    site.assert_exact(done)
    assert (sum(keys), site.ingested) == (len(expected_orders(1)), [])


@pytest.mark.parametrize(("handle", "code"), [(7, 1), (1000, 8)])
def test_a_write_to_a_table_under_its_final_name_is_kept_and_reported(site, handle, code):
    site.cluster.placement.etcd = feed("shop.orders")
    site.after("CREATE TABLE", lambda: site.write(handle))
    assert site.restore().code == code
    assert b"theirs" in site.cluster.contents().values()


def reject(code):
    raise SqlProblem(code, "rejected")


@pytest.mark.parametrize("version", ["8.5.0", "7.5.1"], ids=["backup service", "scan"])
def test_resume_never_drops_a_table_under_its_final_name(site, version):
    site.cluster.state.version = version
    site.cluster.placement.etcd = feed("shop.orders")
    site.after("ADMIN CHECK", lambda: reject(9005))
    assert site.restore().code == 1
    site.write(7)
    refused = site.restore("--resume")
    assert (refused.code, site.statements("DROP")) == (2, [])
    assert "was written to" in refused.stderr


def test_resume_keeps_an_unchanged_table_without_the_backup_service(site):
    site.cluster.state.version = "7.5.1"
    site.after("ADMIN CHECK", lambda: reject(9005))
    assert site.restore().code == 1
    site.sql.answer = site.tidb.answer
    assert (site.restore("--resume").code, site.statements("DROP")) == (0, [])


def test_a_table_is_analyzed_before_it_gets_its_name(site):
    uncached, note = site.restore().document["tables"][0]["notes"]
    assert "not cached" in uncached
    assert note.startswith("its ID counter continues at 4001;")
    assert [each[0] for each in site.statements("ANALYZE", "RENAME")] == ["A", "R"]


def test_a_slow_analysis_is_killed_and_the_table_gets_its_name(site, monkeypatch):
    killed = threading.Event()

    def answer(statement):
        if statement == "KILL QUERY 7":
            killed.set()
        if statement.startswith("ANALYZE") and killed.wait(60):
            reject(1317)
        return site.tidb.answer(statement)

    site.sql.answer = answer
    monkeypatch.setattr("bkctl.restore.tidb.run.OPTIONAL_STEP_SECONDS", 0.2)
    monkeypatch.setattr("bkctl.process.phases.PERIOD_SECONDS", 0.0)
    site.assert_exact(done := site.restore())
    assert "would have delayed the restore" in done.document["tables"][0]["notes"][-1]
    assert "TiDB is analyzing shop.orders" in done.stderr
    assert [each[0] for each in site.statements("ANALYZE", "KILL", "RENAME")] == ["A", "K", "R"]


@pytest.mark.parametrize("most", [100, 1 << 30])
def test_a_table_that_is_not_analyzed_gets_its_row_count(site, monkeypatch, most):
    monkeypatch.setattr(complete_tables, "MOST_ANALYZED_BYTES", most)
    site.after("ANALYZE", lambda: reject(8175))
    site.assert_exact(done := site.restore())
    assert done.document["tables"][0]["notes"][-1].endswith("ANALYZE TABLE `shop`.`orders`")
    (count,) = site.statements("INSERT INTO mysql.stats_meta")
    assert f"{site.tidb.tables['shop', 'orders']['id']}, 30, 30)" in count


@pytest.mark.parametrize("is_saved", [True, False])
def test_a_large_table_is_analyzed_only_without_saved_statistics(site, monkeypatch, is_saved):
    monkeypatch.setattr(set_statistics, "LARGE_BYTES", 100)
    if is_saved:
        monkeypatch.setattr(set_statistics.StatisticsCopier, "_copy", lambda *_: True)
    site.assert_exact(done := site.restore())
    is_noted = "has the statistics from the backup" in done.document["tables"][0]["notes"][-1]
    assert (is_noted, bool(site.statements("ANALYZE"))) == (is_saved, not is_saved)
    assert site.statements("INSERT INTO mysql.stats_meta") == []


@pytest.mark.parametrize("fits", [True, False])
def test_a_release_with_the_ingest_race_gets_transactions(site, fits, monkeypatch):
    site.cluster.state.version = "8.5.3"
    if not fits:
        monkeypatch.setattr(load_methods, "MOST_BYTES", 10)
    site.assert_exact(done := site.restore())
    assert (site.ingested, "--overrule ingest-bug" in done.stderr) == ([], not fits)
    assert "TiKV 8.5.3" in str(done.document["tables"][0]["written_for"])


@pytest.mark.parametrize(
    ("service", "etcd", "is_ingested"),
    [
        ("log-backup-coordinator", feed("other.*"), True),
        ("ticdc-default-1", {}, False),
        ("ticdc-default-1", feed("other.*"), True),
        ("ticdc-default-1", {b"/tidb/cdc/default/__cdc_meta__/meta/meta-version": b"1"}, True),
    ],
)
def test_a_safe_point_of_an_unlisted_service_means_transactions(site, service, etcd, is_ingested):
    site.cluster.placement.service_safe_points[service] = 1, 1 << 40
    site.cluster.placement.etcd = etcd
    site.assert_exact(site.restore())
    assert bool(site.ingested) == is_ingested


def test_a_log_safe_point_counts_in_a_release_whose_tasks_may_have_other_keys(site):
    site.cluster.placement.service_safe_points["log-backup-coordinator"] = 1, 1 << 40
    site.cluster.state.version = "10.0.0"
    site.assert_exact(site.restore())
    assert site.ingested == []


@pytest.mark.parametrize(
    ("code", "message", "limit"),
    [
        (8253, "identified as runaway query", "QUERY_LIMIT"),
        (8175, "cancelled", "tidb_mem_quota_query"),
        (1105, "cancelled due to exceeding the allowed memory limit", "tidb_mem_quota_query"),
        (1317, "interrupted", "killed"),
    ],
)
def test_a_check_that_a_limit_stops_is_left_to_the_user(site, code, message, limit):
    def stop():
        raise SqlProblem(code, message)

    site.after(("ADMIN CHECK", "ANALYZE"), stop)
    done = site.restore()
    assert (done.code, len(site.statements("RENAME"))) == (8, 1), done.stderr
    assert limit in done.stderr
    assert "run: ADMIN CHECK TABLE `shop`.`orders`" in done.stderr
    assert "failed TiDB's check" not in done.stderr


@pytest.mark.parametrize("is_renamed", [False, True])
def test_a_stopped_check_is_not_forgotten_by_a_resumed_run(site, monkeypatch, is_renamed):
    def publish_and_die(*given, **named):
        if is_renamed:
            publish(*given, **named)
        raise ClusterError("interrupted")

    site.after("ADMIN CHECK", lambda: reject(8253))
    with monkeypatch.context() as patch:
        patch.setattr("bkctl.restore.tidb.steps.publisher.publish", publish_and_die)
        assert site.restore().code == 1
    site.sql.answer = site.tidb.answer
    done = site.restore("--resume")
    expected = (8, 1, True) if is_renamed else (0, 2, False)
    is_told = "run: ADMIN CHECK TABLE `shop`.`orders`" in done.stderr
    assert (done.code, len(site.statements("ADMIN CHECK")), is_told) == expected, done.stderr


def test_a_limit_on_a_needed_statement_is_named_and_the_restore_resumes(site):
    site.after("CREATE TABLE", lambda: reject(8254))
    stopped = site.restore()
    assert (stopped.code, site.statements("RENAME")) == (1, []), stopped.stderr
    assert "QUERY WATCH" in stopped.stderr
    site.sql.answer = site.tidb.answer
    site.assert_exact(site.restore("--resume"))


def test_a_check_is_repeated_after_a_stall(site):
    site.after("ADMIN CHECK", lambda: len(site.statements("ADMIN CHECK")) > 2 or reject(9005))
    site.assert_exact(site.restore())
    assert len(site.statements("ADMIN CHECK")) == 3


def test_unknown_safe_points_do_not_prevent_a_restore(site, monkeypatch):
    def refuse(*args):
        raise UsageError("PD answered with 500")

    monkeypatch.setattr("bkctl.restore.cluster.checks.ingest_hazards.fetch_gc_services", refuse)
    site.assert_exact(site.restore())
    assert site.ingested == []
