"""Tests of the lists of transactions that --txn reads."""

import io

import pytest

from bkctl.commands.history.selection import transaction_ids
from bkctl.errors import UsageError
from tests.support.console import bkctl

A, B = 471400574195073026, 471400576619642882
TIME = "2026-12-26T02:01:22.344Z"


def read(tmp_path, text, encoding="utf-8"):
    (tmp_path / "ids").write_bytes(text.encode(encoding))
    return transaction_ids([f"@{tmp_path / 'ids'}"])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "text",
    [
        f"{A}\r\n\r\n  {B}",
        f"# not 5\n{A} # 6\n-- 7\n\ufeff{B}\t-- 8\n",
        f'"{A}",\n"{B}"\n',
        f"  {TIME}  {A}   1,000  db.t9: 1,000 inserted\n* {TIME}  {B}\n#  {TIME}  5  1  a.b: 1",
        f"{A}     51  db.t: 51 updated (a, b)\n# Txn_start_ts: {B}",
    ],
)
def test_files_as_people_save_them(tmp_path, text, encoding):
    assert read(tmp_path, text, encoding) == {A, B}


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "has no transaction IDs"),
        ("# only a comment\n", "has no transaction IDs"),
        (f"{A}\n{A} {B}", "line 2"),
        (f"{A},{B}", "line 1"),
        (f"1. {A}", "line 1"),
        ("4.71400574195073E+17", "line 1"),
        (f'{{"start_ts": "{A}"}}', "line 1"),
        (f"  {TIME}  DDL    TRUNCATE t{A}", "DDL statement"),
        (f"{A}\n\nlargest:\n  {TIME}  {B}  1  a.b: 1 deleted", "only under 'largest:'"),
    ],
)
def test_no_number_is_guessed(tmp_path, text, cause):
    with pytest.raises(UsageError, match=cause):
        read(tmp_path, text)


def test_stdin_and_several_values_add_up(monkeypatch):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"%d\n" % A)))
    assert transaction_ids(["-", str(B), "-"]) == {A, B}


def test_unreadable_file(tmp_path):
    with pytest.raises(UsageError, match="cannot read"):
        transaction_ids([f"@{tmp_path}"])


def test_an_entire_listing_selects_its_transactions(shop, tmp_path):
    listing = bkctl("changes", *shop.db, "--start-ts", shop.start).stdout
    assert "largest:" in listing
    assert read(tmp_path, listing) == set(list(shop.ids.values())[1:])
