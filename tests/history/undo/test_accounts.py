"""The summary of an undo names the accounts that it creates, drops or resets."""

import sqlite3

import pytest

from bkctl.history.undo.execution.apply import UndoApplier
from bkctl.history.undo.steps import Action, Step, UndoPlan
from bkctl.ui.reports import undo as reports
from bkctl.user_data import private
from tests.support.console import bkctl
from tests.tidb.made import column, number, row_key, row_v2
from tests.tidb.stores import opened

pytestmark = pytest.mark.usefixtures("one_process")

# The rows before and after the accident, by table. Each has a host, a user and another value.
ROWS = {
    ("user", "Host", "User"): [
        (("%", "it's", "*HASH1"), None),
        (None, ("%", "new", "*HASH2")),
        (("%", "rotated", "*HASH3"), ("%", "rotated", "*HASH4")),
        (("%", "old_name", "*HASH5"), ("%", "new_name", "*HASH5")),
        (("%", "again", "*HASH6"), None),
        (None, ("%", "again", "*HASH7")),
        (("%", "same", "*HASH8"), ("%", "same", "*HASH8")),
    ],
    ("db", "Host", "User"): [(("%", "it's", "Y"), None), (("10.%", "revoked", "Y"), None)],
    ("role_edges", "TO_HOST", "TO_USER"): [(None, ("%", "promoted", "admin"))],
}
EXPECTED = {
    "create": ["'it''s'@'%'", "'old_name'@'%'"],
    "drop": ["'new'@'%'", "'new_name'@'%'"],
    "reset": ["'again'@'%'", "'promoted'@'%'", "'revoked'@'10.%'", "'rotated'@'%'"],
}


@pytest.fixture(scope="module")
def undo(tmp_path_factory):
    folder = tmp_path_factory.mktemp("accounts")
    store, tidb = opened(folder / "store")
    with store:
        store.set_regions([(2, b"", b"", 3)])
        ids, times = {}, []
        for name, *columns in ROWS:
            cols = [column(1, "id", 515, 8)]
            cols += [column(n + 2, e) | {"offset": n + 1} for n, e in enumerate((*columns, "v"))]
            ids[name] = tidb.create_table("mysql", name, cols=cols, max_col_id=4)["id"]
        for side in (0, 1):
            for (name, *_), rows in ROWS.items():
                for handle, pair in enumerate(rows):
                    row = pair[side] and row_v2(dict(enumerate(map(str.encode, pair[side]), 2)))
                    if row or side:
                        tidb.put(row_key(ids[name], number(handle)), row)
            times.append(tidb.mark())
    span = "--start-ts", times[0], "--end-ts", times[1], "--gc-safe-point", times[0]
    return "undo", "--db", folder / "store", *span, "--filter", "mysql.*"


def test_the_summary_names_each_account_and_no_hash(undo):
    done = bkctl(*undo)
    assert (done.code, "HASH" in done.stderr) == (0, False), done.stderr
    for action, names in EXPECTED.items():
        line = f"accounts to {action}: {', '.join(names)}\n"
        assert (line in done.stderr, f"-- {line}" in done.stdout) == (True, True), done.stderr


def test_only_the_json_has_all_of_many_accounts(undo, monkeypatch):
    monkeypatch.setattr(reports, "_MOST_ACCOUNTS", 1)
    assert "accounts to reset: 'again'@'%' and 3 more (see --json)" in bkctl(*undo).stderr
    assert bkctl(*undo, "--json").document["accounts"] == [
        {"account": name, "action": action} for action, names in EXPECTED.items() for name in names
    ]


def test_an_account_whose_rows_are_not_reverted_is_not_named():
    earlier, plan = (UndoPlan(sqlite3.connect(":memory:")) for _ in range(2))
    earlier.add_groups(
        [
            Step(
                Action.INSERT,
                "mysql.user",
                "",
                name,
                ["SQL"],
                "",
                (),
                "insert",
                accounts=[(name, 1)],
            )
        ]
        for name in "ab"
    )
    UndoApplier(None, earlier, lambda rows: None)._leave_alone(next(earlier.groups()), "conflict")
    plan.add_results_of(earlier)
    assert [*reports.summary_lines(plan, is_applied=True)][
        -1
    ] == f"accounts created: {private('b')}"
    plan.withdraw()
    assert not [*plan.accounts]
