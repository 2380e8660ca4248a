"""Accounts are read by column names, selected by patterns, renamed and written as SQL."""

import json
from contextlib import nullcontext

import pytest

from bkctl.errors import UsageError
from bkctl.tidb.accounts.from_rows import accounts_in
from bkctl.tidb.accounts.model import Account, AccountName, Grant, Login
from bkctl.tidb.accounts.patterns import AccountPatterns
from bkctl.tidb.accounts.renamed_grants import renamed
from bkctl.tidb.accounts.selection import select_accounts
from bkctl.tidb.accounts.statements import login_steps, privilege_steps
from bkctl.tidb.rewrite.rename_rules import Renames

APP = AccountName("app", "%")


def account(priv="{}", **columns):
    name = {"user": b"app", "host": b"%"}
    row = name | {column: value.encode() for column, value in columns.items()}
    accounts = accounts_in({"user": [row], "global_priv": [name | {"priv": priv.encode()}]})
    return select_accounts(accounts, (), AccountPatterns.parse(["*"])).accounts[0]


@pytest.mark.parametrize(
    ("pattern", "taken", "others"),
    [
        ("app@%", "app@%", ["app@10.%", "App@%"]),
        ("a_p", "a_p@x", ["app@x"]),
        ("a?p*@HOST*", "app1@host1", ["ap@host"]),
        ("a@b@%", "a@b@%", ["a@%"]),
        (r"a\*@*", "a*@%", ["ab@%"]),
        ("'a*''b'@'%'", "a*'b@%", ["ax'b@%"]),
        ("'a@b'", "a@b@%", ["a@b"]),
        (r"o'b\c@%", r"o'b\c@%", ["o'bc@%"]),
        ("@localhost", "@localhost", ["a@localhost"]),
    ],
)
def test_patterns(pattern, taken, others):
    names = [AccountName(*each.rsplit("@", 1)) for each in (taken, *others)]
    assert list(filter(AccountPatterns.parse([pattern]).takes, names)) == names[:1]
    assert AccountPatterns.parse([str(names[0])]).names(names[0])
    assert not AccountPatterns.parse(["*", f"!{pattern}"]).takes(names[0])


def test_an_exclusion_with_sqls_wildcard_is_refused():
    def users(exclusion, *known):
        accounts = {(name := AccountName(each, "%")): Account(name) for each in known}
        found = select_accounts(accounts, (), AccountPatterns.parse(["*", exclusion]))
        return [each.name.user for each in found.accounts]

    with pytest.raises(UsageError, match="excludes no account"):
        users("!adm%", "admin", "app")
    assert users("!adm*", "admin", "app") == users("!adm%", "app") == ["app"]
    assert users("!adm%", "adm%", "admin") == users("!gone@%", "admin") == ["admin"]


@pytest.mark.parametrize(
    ("patterns", "is_idle"),
    [
        ("* !ci@localhost", True),
        ("* !CI", True),
        ("!ci *", True),
        ("* !ci@%", False),
        ("app !ci", False),
        ("* !ci ci@%", False),
    ],
)
def test_an_exclusion_without_an_effect_is_reported_or_refused(patterns, is_idle):
    def check(*, is_strict):
        parsed = AccountPatterns.parse(patterns.split(), is_strict=is_strict)
        return list(parsed.check_used([APP, AccountName("ci", "%")]))

    assert len(check(is_strict=False)) == is_idle
    with pytest.raises(UsageError, match="excludes no account") if is_idle else nullcontext():
        check(is_strict=True)


def test_names_and_hashes_stay_text():
    name = AccountName("a'\\\n", "@h")
    (step,) = login_steps(Account(name, Login("caching_sha2_password", b"$A$'\\\x01")), None)
    assert step.sql.startswith(
        r"CREATE USER 'a''\\\n'@'@@h' IDENTIFIED WITH 'caching_sha2_password' AS 0x244124275c01 "
    )
    assert "244124" not in repr(step)
    assert "$A$" not in repr(Account(name, Login(secret=b"$A$")))


@pytest.mark.parametrize(
    "unknown",
    [
        {"priv": '{"ssl_type": 9}'},
        {"priv": '{"ssl_type": 1, "new_rule": 1}'},
        {"priv": "{broken"},
        {"user_attributes": '{"second_factor": 1}'},
        {"user_attributes": '{"Password_locking": {"failed_login_attempts": "1; DROP"}}'},
        {"password_require_current": "Y"},
    ],
)
def test_an_unknown_rule_locks_the_account(unknown):
    assert account(**unknown).login.is_locked
    assert not account(password="*OLD", future_priv="N").login.is_locked


@pytest.mark.parametrize(
    ("columns", "value"),
    [
        ({"password_lifetime": "9", "password_last_changed": "2020-01-02 03:04:05"}, "2020-01-02"),
        (
            {"user_attributes": json.dumps({"Password_locking": {"auto_account_locked": "Y"}})},
            "auto",
        ),
        ({"plugin": "tidb_auth_token", "token_issuer": "who", "priv": '{"ssl_type":1}'}, "'who'"),
    ],
)
def test_what_no_clause_can_say_comes_with_the_unlocking(columns, value):
    create, update = (each.sql for each in login_steps(account(**columns), None))
    assert "ACCOUNT LOCK" in create
    values, condition = update.split(" WHERE ")
    assert "account_locked = 'N'" in values
    assert value in values
    assert "has not finished" in create
    assert "has not finished" in condition


def test_a_reset_revokes_only_what_the_backup_lacks():
    def grants(*texts):
        return frozenset(Grant(*each.split(".")) for each in texts)

    wanted = Account(APP, grants=grants("shop...SELECT", "shop.t.c.UPDATE"), dynamic={"A_B": False})
    live = Account(APP, grants=grants("SHOP...SELECT", "shop.t..UPDATE", "...SUPER"))
    assert [each.sql for each in privilege_steps(wanted, live)] == [
        "REVOKE SUPER ON *.* FROM 'app'@'%'",
        "REVOKE UPDATE ON `shop`.`t` FROM 'app'@'%'",
        "GRANT UPDATE (`c`) ON `shop`.`t` TO 'app'@'%'",
        "GRANT A_B ON *.* TO 'app'@'%'",
    ]


@pytest.mark.parametrize(
    ("rule", "before", "after"),
    [
        ("shop=shop_old", ["SHOP."], [r"shop\_old."]),
        ("my_db=new", ["my_db.", r"my\_db.", "my_db.t"], ["new.", "new.t"]),
        ("shop=new%", ["sh%.", "other."], ["sh%.", r"new\%.", "other."]),
        ("shop=shop2", ["sh%."], ["sh%."]),
        ("shop.t=old.u_1", ["shop.", "shop.T", "shop.v"], ["shop.", "old.u_1", "shop.v"]),
    ],
)
def test_renames_reach_the_new_names_and_no_others(rule, before, after):
    def grants(names):
        return frozenset(Grant(*each.split("."), "", "SELECT") for each in names)

    assert renamed(Account(APP, grants=grants(before)), Renames.parse([rule])).grants == grants(
        after
    )
