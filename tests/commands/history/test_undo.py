"""Tests of `bkctl undo` that need no TiDB: the plan, the script and the refusals."""

import json

import pytest

from tests.support.console import bkctl


def undo(shop, name, *options):
    return bkctl("undo", *shop.db, "--txn", shop.ids[name], *options)


def document(outcome):
    assert outcome.code in (0, 8), outcome.stderr
    return json.loads(outcome.stdout)


def test_plan_keeps_later_writes(shop):
    plan = document(undo(shop, "accident", "--json"))
    (counts,) = plan["tables"]
    assert (counts["table"], counts["update"], counts["conflicts"]) == ("shop.renamed", 28, 2)
    assert [(each["row"], each["values"][0]["current"]) for each in plan["conflicts"]] == [
        ("`id` = 1", "'fixed'"),
        ("`id` = 2", None),
    ]
    name = f"`{shop.column}`"
    assert plan["statements"][0]["sql"] == (
        f"UPDATE `shop`.`renamed` SET {name} = 'it''s \\\\ 100%s\\n-- é' "
        f"WHERE `id` = 3 AND BINARY {name} <=> 'bad'"
    )


def test_overwrite_reverts_conflicts_too(shop):
    (counts,) = undo(shop, "accident", "--json", "--overwrite").document["tables"]
    assert [counts[name] for name in ("update", "insert", "conflicts", "overwritten")] == [
        29,
        1,
        0,
        2,
    ]


def test_each_line_of_the_script_is_a_comment_or_one_statement(shop):
    outcome = undo(shop, "accident")
    statements = [line for line in outcome.stdout.splitlines() if not line.startswith("-- ")]
    verbs = [line.split()[0] for line in statements if not line.startswith("SET ")]
    assert verbs == ["PREPARE", "BEGIN", *["UPDATE"] * 28, "EXECUTE", "COMMIT;"]
    assert all(line.endswith(";") for line in statements)
    assert (outcome.code, "nothing was changed" in outcome.stderr) == (8, True)


def test_time_range_is_reverted_as_one_change(shop):
    window = ("--start-ts", shop.start, "--end-ts", shop.ids["delete"] + 1)
    plan = bkctl("undo", *shop.db, *window, "--json").document
    (counts,), (unfilled,) = plan["tables"], plan["conflicts"]
    assert [each["column"] for each in unfilled["values"]] == ["extra"]
    assert [counts[name] for name in ("delete", "update", "insert", "conflicts")] == [1, 29, 1, 1]


def test_dropped_table_is_left_out(shop):
    outcome = undo(shop, "dropped", "--json")
    assert (outcome.code, outcome.document["statements"]) == (8, [])
    assert "dropped" in outcome.document["left_out"][0]["reason"]


@pytest.mark.parametrize("name", ["converted", "before a conversion"])
def test_row_is_reverted_after_a_conversion(shop, name):
    outcome = undo(shop, name, "--json")
    (statement,) = outcome.document["statements"]
    assert (outcome.code, "<=> 'x'" in statement["sql"]) == (0, True)


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        (("--start-ts", 1), "both --start-ts and --end-ts"),
        (("--txn", 5, "--apply"), "--apply requires --tidb"),
        (("--start-ts", "-9m", "--end-ts", "now", "--tidb", "127.0.0.1:1", "--apply"), "relative"),
        (("--txn", 5), "no such transaction"),
    ],
)
def test_invalid_options_are_refused(shop, options, cause):
    outcome = bkctl("undo", *shop.db, *options)
    assert (outcome.code, outcome.stdout) == (2, "")
    assert cause in outcome.stderr


def test_configuration_file_cannot_apply(shop, tmp_path):
    (tmp_path / "bkctl.toml").write_text("[undo]\napply = true\n")
    outcome = undo(shop, "accident", "--config", tmp_path / "bkctl.toml")
    assert (outcome.code, "only on the command line" in outcome.stderr) == (2, True)


@pytest.mark.parametrize("source", ["store", "backups"])
def test_rows_that_ddl_moved_to_a_new_partition_are_not_deleted(shop, tmp_path, source):
    options = shop.db
    if source == "backups":
        options = ("--storage", tmp_path)
        for ts in shop.reorganize:
            assert (
                bkctl("backup", *shop.db, *options, "--end-ts", ts, "--name", f"at-{ts}").code == 0
            )
    start, end = shop.reorganize
    outcome = bkctl("undo", *options, "--start-ts", start, "--end-ts", end, "--json")
    assert (outcome.code, outcome.document["statements"]) == (8, [])
    assert "does not revert DDL" in outcome.document["left_out"][0]["reason"]


def test_moved_row_that_was_deleted_later_stays_deleted(shop):
    outcome = undo(shop, "move", "--json")
    assert (outcome.code, document(outcome)["statements"]) == (8, [])
    assert [each["row"] for each in document(outcome)["conflicts"]] == ["`id` = 11", "`id` = 1"]


def test_all_or_nothing_prints_no_statement_if_there_is_a_conflict(shop):
    outcome = undo(shop, "accident", "--all-or-nothing")
    assert outcome.code == 8
    assert all(line.startswith("-- ") for line in outcome.stdout.splitlines())
    script = undo(shop, "accident", "--all-or-nothing", "--overwrite").stdout
    assert (script.count("\nBEGIN "), script.count("\nINSERT "), script.count("\nUPDATE ")) == (
        1,
        1,
        29,
    )


def test_a_plan_that_cannot_fit_is_refused_first(shop, monkeypatch):
    monkeypatch.setattr(
        "bkctl.history.undo.analysis.survey._plan_bytes", lambda before, after: 1 << 50
    )
    outcome = undo(shop, "accident")
    assert (outcome.code, outcome.stdout, "plan is estimated at" in outcome.stderr) == (1, "", True)
