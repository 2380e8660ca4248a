"""`restore --tidb --accounts` creates accounts, and changes existing ones only on request."""

import json
import re
import shlex

import pytest

from bkctl.tidb.accounts.model import UNFINISHED
from tests.support.console import bkctl
from tests.support.fake_cluster.sql import SqlServer
from tests.support.real_stores import real_backups
from tests.support.restore.tables import Made, in_use
from tests.support.restore.tables import restore as restore_tables
from tests.support.tidb.accounts import (
    HASH,
    SAMPLE,
    TAKEOVERS,
    LiveAccounts,
    backed_up_accounts,
    drop_account,
    edge,
    user,
    with_takeovers,
)
from tests.tidb.made import table_info

ONLY_ROOT = {"user": [user("root")]}
ROTATED = SAMPLE | {"user": [each | {"authentication_string": ""} for each in SAMPLE["user"]]}


@pytest.fixture(scope="module")
def repo(tmp_path_factory):
    backed_up_accounts(folder := tmp_path_factory.mktemp("accounts"))
    return folder / "repo"


def restore(repo, live, *options, env=None):
    with SqlServer(live.answer) as server:
        done = bkctl("restore", "--storage", repo, "--tidb", server.address, *options, env=env)
    assert HASH not in done.stdout + done.stderr
    if live.changes:
        session = server.statements[: server.statements.index(live.changes[0])]
        assert "NO_AUTO_CREATE_USER" in [each for each in session if "sql_mode" in each][-1]
    return done


def share(sql, live, tidb):
    """Let `live` answer the statements about accounts, and `tidb` those about tables."""
    own = r"SHOW COLUMNS|SELECT CAST|SELECT CURRENT_USER\(\), USER|\w+ USER |GRANT "
    sql.answer = lambda each: (live if re.match(own, each) else tidb).answer(each)


def advised(done):
    return re.findall(r", run: (bkctl [^;\n]*)", done.stderr)


def statuses(done):
    return {each["name"].split("'")[1]: each["status"] for each in done.document["accounts"]}


def test_a_new_account_is_locked_until_its_last_statement(repo):
    live = LiveAccounts(ONLY_ROOT, SAMPLE)
    assert statuses(restore(repo, live, "--accounts", "app", "--json", "--dry-run")) == {
        "app": "created",
        "reader": "created",
    }
    assert not live.changes
    done = restore(repo, live, "--accounts", "app")
    assert (done.code, done.stderr) == (0, "")
    first, *grants, last = (each for each in live.changes if "'app'@'%'" in each)
    assert re.match("CREATE USER .* ACCOUNT LOCK", first)
    assert grants == ["GRANT INSERT ON `shop`.* TO 'app'@'%'", "GRANT 'reader'@'%' TO 'app'@'%'"]
    assert re.match(f"ALTER USER .*{re.escape(HASH)}.* ACCOUNT UNLOCK", last)


def test_a_rejected_account_is_removed_and_stops_no_other(repo):
    after = SAMPLE | {"user": [each for each in SAMPLE["user"] if each["User"] != "app"]}
    live = LiveAccounts(ONLY_ROOT, after, {"ALTER USER 'app'": 1064})
    done = restore(repo, live, "--accounts", "*", "--json")
    assert (done.code, done.document["status"]) == (8, "partial")
    assert statuses(done) == {
        "app": "failed",
        "reader": "created",
        "root": "equal",
        "secure": "created",
    }
    assert "DROP USER 'app'@'%'" in live.changes


def test_a_clause_that_the_server_ignores_is_listed(repo):
    live = LiveAccounts(ONLY_ROOT, SAMPLE | {"db": []})
    done = restore(repo, live, "--accounts", "app")
    assert done.code == 8
    assert "'app'@'%': it differs from the backup in privileges" in done.stderr


def test_a_failing_cluster_ends_the_run_and_the_next_completes_the_account(repo):
    done = restore(repo, LiveAccounts(ONLY_ROOT, errors={"ALTER": 9002}), "--accounts", "secure")
    assert done.code == 1
    attributes = json.dumps({"metadata": json.loads(UNFINISHED)})
    live = LiveAccounts({"user": [user("secure", User_attributes=attributes)]}, SAMPLE)
    assert restore(repo, live, "--accounts", "secure", "--resume").code == 0
    assert [each.split(" IDENTIFIED")[0] for each in live.changes] == ["ALTER USER 'secure'@'%'"]


@pytest.mark.parametrize(
    ("options", "login", "reset", "code"),
    [
        ("--accounts *", "root@%", [], 8),
        ("--accounts * --replace", "root@%", ["app", "reader", "secure"], 0),
        ("--accounts * --replace", "app@%", ["secure"], 0),
        ("--accounts app --replace", "root@%", ["app"], 8),
        ("--accounts root --replace", "root@%", [], 8),
        ("--accounts root@* --replace", "secure@%", ["root"], 0),
    ],
)
def test_which_accounts_are_reset(repo, options, login, reset, code):
    live = LiveAccounts(ROTATED, SAMPLE, login=login)
    done = restore(repo, live, *options.split())
    assert done.code == code
    assert [each.split("'")[1] for each in live.changes] == reset
    assert ("warning" in done.stderr) == bool(code)


def test_an_account_whose_protection_is_rejected_gets_no_privileges(repo):
    live = LiveAccounts(ROTATED | {"db": []}, errors={"ALTER USER": 1105})
    assert restore(repo, live, "--accounts", "app", "--replace").code == 8
    assert [each.split()[0] for each in live.changes] == ["ALTER"]


def test_a_damaged_backup_resets_nothing(tmp_path):
    backed_up_accounts(tmp_path, SAMPLE | {"db": [b"\x80\x00\x09\x00\x00\x00"]})
    live = LiveAccounts(SAMPLE)
    done = restore(tmp_path / "repo", live, "--accounts", "app", "--replace", "--skip-damaged")
    assert (done.code, live.changes) == (8, [])


@pytest.mark.parametrize("client", sorted({each[0] for each in TAKEOVERS}))
def test_no_wildcard_creates_an_account_that_takes_over_the_login(tmp_path, client):
    tables, near = with_takeovers(client)
    backed_up_accounts(tmp_path, tables)
    for pattern, skipped in (("*", near), ("root", set())):
        options = "--accounts", pattern, "--dry-run", "--json"
        done = restore(tmp_path / "repo", LiveAccounts(ONLY_ROOT, client=client), *options)
        others = (each for each in done.document["accounts"] if each["status"] != "created")
        assert {e["name"]: e["status"] for e in others} == dict.fromkeys(skipped, "skipped")


def test_an_exclusion_that_excludes_nothing_is_refused_before_any_change(repo):
    live = LiveAccounts(ROTATED, SAMPLE)
    done = restore(repo, live, "--accounts=*", "--accounts=!app@localhost", "--replace")
    assert (done.code, live.changes) == (2, [])
    assert "!app@localhost: it excludes no account" in done.stderr


@pytest.mark.parametrize("before", [ONLY_ROOT, ROTATED], ids=["created", "reset"])
def test_an_account_that_ends_with_another_protection_is_locked(repo, before):
    live = LiveAccounts(before, SAMPLE | {"global_priv": []})
    done = restore(repo, live, "--accounts", "secure", "--replace")
    assert (done.code, "it was locked" in done.stderr) == (8, True)
    assert live.changes[-1] == "ALTER USER 'secure'@'%' REQUIRE NONE ACCOUNT LOCK"


@pytest.mark.parametrize(("errors", "code"), [({}, 0), ({"GRANT": 9002}, 1)])
def test_accounts_follow_the_tables(repo, tmp_path, errors, code):
    live, made = LiveAccounts(ONLY_ROOT, SAMPLE, errors), Made(repo, [table_info(1, "t")])
    with in_use(made, tmp_path) as (cluster, tidb, sql):
        share(sql, live, tidb)
        options = "--filter", "*.*", "--accounts", "app", "--json"
        done = restore_tables(made, cluster, sql, *options)
    assert done.code == code, done.stderr
    assert [each["name"] for each in done.document["tables"]] == ["test.t"]
    kinds = [each.split()[0] for each in sql.statements]
    assert kinds.index("RENAME") < kinds.index("GRANT")
    assert "only with --accounts" not in done.stderr
    if code:
        assert done.document["status"] == "failed"
        command = re.search("To finish the accounts, run: (.*)", done.stderr)[1]
        assert ("--accounts app" in command, "--filter" in command) == (True, False)
    else:
        assert statuses(done) == {"app": "created", "reader": "created"}


@pytest.mark.thorough
def test_a_repetition_after_a_failure_leads_to_the_accounts(repo, tmp_path):
    errors, made = {"GRANT": 9002}, Made(repo, [table_info(1, "t")])
    live, options = LiveAccounts(ONLY_ROOT, SAMPLE, errors), ("--filter=*.*", "--accounts=app")
    with in_use(made, tmp_path) as (cluster, tidb, sql):
        share(sql, live, tidb)
        first = restore_tables(made, cluster, sql, *options)
        (command,) = re.findall("To finish the accounts, run: (.*)", first.stderr)
        errors.clear()
        for more in ((), ("--resume",)):
            again = restore_tables(made, cluster, sql, *options, *more)
            assert (again.code, command in map(str.strip, advised(again))) == (2, True)
        assert bkctl(*shlex.split(command)[1:], env={"BKCTL_TIDB_PASSWORD": "secret"}).code == 0


def test_a_dropped_account_takes_no_tables_from_the_older_backup(tmp_path):
    backed_up_accounts(tmp_path)
    first = drop_account(tmp_path, "secure")
    made = Made(tmp_path / "repo", [])
    with in_use(made, tmp_path) as (cluster, _, sql):
        done = restore_tables(made, cluster, sql, "--filter", "*.*", "--accounts", "secure")
    (command,) = advised(done)
    assert (done.code, first in command, "--filter" in command) == (2, True, False)


def test_kept_accounts_come_with_the_command_that_resets_them(repo):
    live = LiveAccounts(ROTATED, SAMPLE)
    (command,) = advised(restore(repo, live, "--accounts", "app"))
    options = shlex.split(command[command.index("--replace") :])
    assert restore(repo, live, *options).code == 0
    assert [each.split("'")[1] for each in live.changes] == ["app", "reader"]


def test_a_role_of_the_own_account_passes_on_no_other_privileges_unnoticed(repo):
    users = [each | {"Super_priv": "NY"[each["User"] == "reader"]} for each in SAMPLE["user"]]
    edges = [*SAMPLE["role_edges"], edge("reader", "secure")]
    live = LiveAccounts(SAMPLE | {"user": users, "role_edges": edges}, login="secure@%")
    done = restore(repo, live, "--accounts", "*", "--replace")
    assert (done.code, live.changes) == (8, [])
    assert "warning: account 'reader'@'%': it differs in privileges" in done.stderr


def test_a_rename_applies_to_grants(repo):
    live, rules = LiveAccounts(ONLY_ROOT), ("--rename", "shop=copy", "--rename", "typo=other")
    done = restore(repo, live, "--accounts", "app", *rules)
    assert "GRANT SELECT ON `copy`.`t` TO 'reader'@'%'" in live.changes
    assert re.findall(r"--rename (\S+) changes no grant", done.stderr) == ["typo=other"]


def test_only_a_typed_filter_restores_tables(repo):
    live = LiveAccounts(ONLY_ROOT)
    done = restore(repo, live, "--accounts", "app", env={"BKCTL_FILTER": "test.*"})
    assert (done.code, live.changes) == (2, [])
    assert "--ignore-setting filter" in done.stderr


def test_accounts_as_of_a_log():
    backups, live = real_backups(), LiveAccounts({"user": [user("other")]}, login="other@%")
    options = "--log", backups / "log", "--accounts", "root", "--dry-run", "--json"
    assert statuses(restore(backups / "full", live, *options)) == {"root": "created"}


@pytest.mark.thorough
@pytest.mark.parametrize("has_log", [False, True])
def test_a_table_and_accounts_come_from_one_backup_of_br(tmp_path, has_log):
    backups, live = real_backups(), LiveAccounts({"user": [user("other")]}, login="other@%")
    made, log = Made(backups / "full", []), ("--log", backups / "log") * has_log
    with in_use(made, tmp_path) as (cluster, tidb, sql):
        share(sql, live, tidb)
        options = "--filter", "shop.products", "--accounts", "root", "--dry-run", "--json"
        done = restore_tables(made, cluster, sql, *options, *log)
    assert done.code == 0, done.stderr
    assert [each["name"] for each in done.document["tables"]] == ["shop.products"]
    assert statuses(done) == {"root": "created"}
