"""Tests of `bkctl undo` that need no TiDB: the plan, the script and the refusals."""

import pytest

from tests.support.console import bkctl


def undo(shop, name, *options):
    return bkctl("undo", *shop.db, "--txn", shop.ids[name], *options)


def test_plan_keeps_later_writes(shop):
    plan = undo(shop, "accident", "--json").document
    (counts,) = plan["tables"]
    assert (counts["table"], counts["update"], counts["conflicts"]) == ("shop.renamed", 28, 2)
    assert [(each["row"], each["values"][0]["current"]) for each in plan["conflicts"]] == [
        ("`id` = 1", "'fixed'"),
        ("`id` = 2", None),
    ]
    name = f"`{shop.column}`"
    assert plan["statements"][0]["sql"] == (
        f"UPDATE `shop`.`renamed` SET {name} = 'it''s \\\\ 100%s\\n-- é' "
        f"WHERE `id` = 3 AND CAST({name} AS BINARY) <=> 'bad'"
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
    assert [line.split()[0] for line in statements] == ["SET"] * 2 + ["UPDATE"] * 28
    assert all(line.endswith(";") for line in statements)
    assert (outcome.code, "nothing was changed" in outcome.stderr) == (0, True)


def test_time_range_is_reverted_as_one_change(shop):
    window = ("--start-ts", shop.start, "--end-ts", shop.ids["delete"] + 1)
    (counts,) = bkctl("undo", *shop.db, *window, "--json").document["tables"]
    assert [counts[name] for name in ("delete", "update", "insert", "conflicts")] == [1, 29, 1, 0]


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("dropped", "dropped"),
        ("converted", "another type"),
        ("before a conversion", "another type"),
    ],
)
def test_table_that_ddl_has_rewritten_is_left_out(shop, name, cause):
    outcome = undo(shop, name, "--json")
    assert (outcome.code, outcome.document["statements"]) == (8, [])
    assert cause in outcome.document["left_out"][0]["reason"]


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


def test_key_change_with_a_later_write_causes_a_warning(shop):
    assert "reverted independently" in undo(shop, "move").stderr
    assert "reverted independently" not in undo(shop, "accident").stderr
