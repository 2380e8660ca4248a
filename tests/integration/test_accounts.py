"""Accounts come back on a real TiDB, within one release and between two. This needs no TiKV.

If `TIDB` names a checkout of TiDB's source, the accounts of its privilege tests are added.
"""

import os
import random
import re
import subprocess
from contextlib import chdir, contextmanager, suppress
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import pymysql
import pytest

from bkctl.clients.sql import SqlClient, SqlServer, StatementRejectedError
from bkctl.tidb.accounts.model import AccountName
from bkctl.tidb.schema.ddl import quoted, string_literal
from examples.tikv_store import TikvStore
from tests.corpus.unistore import copy_commits, unistore
from tests.integration.programs import NEWER, TESTED, Release
from tests.support.console import bkctl
from tests.support.integration.sql_scripts import mysql_client
from tests.support.take_backup import backup

TABLES = r"""
CREATE DATABASE shop
CREATE TABLE shop.orders (id int, `a``b` int, note text)
CREATE TABLE shop.`it's a \ table` (id int)
""".strip().splitlines()
TABLES.append("CREATE TABLE shop.`two\nlines` (`c\nd` int)")
ACCOUNTS = r"""
CREATE USER app IDENTIFIED BY 'secret'
CREATE USER sha2 IDENTIFIED WITH caching_sha2_password BY 'secret'
CREATE USER sm3 IDENTIFIED WITH tidb_sm3_password BY 'secret'
CREATE USER sock@localhost IDENTIFIED WITH auth_socket AS 'someone'
CREATE USER token IDENTIFIED WITH tidb_auth_token REQUIRE TOKEN_ISSUER 'it'
ALTER USER token ATTRIBUTE '{"email": "a@b"}'
CREATE USER token_tls IDENTIFIED WITH tidb_auth_token REQUIRE TOKEN_ISSUER 'it'
ALTER USER token_tls REQUIRE SSL
CREATE USER tls IDENTIFIED BY 'secret' REQUIRE SSL
CREATE USER cert REQUIRE ISSUER '/O=it''s' SUBJECT '/CN=a\\b' SAN 'DNS:x' CIPHER 'AES128-SHA'
CREATE USER locked IDENTIFIED BY 'secret' ACCOUNT LOCK
CREATE USER expired IDENTIFIED BY 'secret' PASSWORD EXPIRE INTERVAL 9 DAY
ALTER USER expired PASSWORD EXPIRE
CREATE USER aged IDENTIFIED BY 'secret' PASSWORD EXPIRE INTERVAL 9 DAY
UPDATE mysql.user SET password_last_changed = NOW() - INTERVAL 10 DAY WHERE user = 'aged'
CREATE USER young IDENTIFIED BY 'secret' PASSWORD EXPIRE INTERVAL 9 DAY COMMENT 'young'
CREATE USER guessed IDENTIFIED BY 'secret' FAILED_LOGIN_ATTEMPTS 1 PASSWORD_LOCK_TIME UNBOUNDED
CREATE USER rules IDENTIFIED BY 'secret' PASSWORD HISTORY 3 PASSWORD REUSE INTERVAL 4 DAY
ALTER USER rules PASSWORD EXPIRE NEVER FAILED_LOGIN_ATTEMPTS 5 PASSWORD_LOCK_TIME 2
CREATE USER noted ATTRIBUTE '{"a": "''; DROP USER app; -- \\"\\n", "b": null, "c": [1.5, "é"]}'
CREATE ROLE reader, writer, auditor@'10.%'
GRANT reader TO writer
GRANT writer TO reader
GRANT reader, auditor@'10.%' TO app
SET DEFAULT ROLE reader TO app
GRANT SELECT ON shop.* TO reader
GRANT ALL ON `sh\_p%`.* TO writer WITH GRANT OPTION
GRANT ALL ON *.* TO rules
GRANT USAGE ON shop.orders TO rules WITH GRANT OPTION
GRANT BACKUP_ADMIN ON *.* TO rules WITH GRANT OPTION
GRANT PROCESS, ROLE_ADMIN ON *.* TO app
GRANT INSERT, SELECT (id, `a``b`), UPDATE (note) ON shop.orders TO app
GRANT ALL ON shop.`it's a \ table` TO app
CREATE TABLE shop.gone (id int)
GRANT DELETE, SHOW VIEW, SELECT (id) ON shop.gone TO app WITH GRANT OPTION
DROP TABLE shop.gone
""".strip().splitlines()
ACCOUNTS.append("GRANT SELECT (`c\nd`) ON shop.`two\nlines` TO app")
# An older release lacks these.
NEW_ACCOUNTS = """
CREATE USER new_ldap IDENTIFIED WITH authentication_ldap_simple AS 'uid=a,dc=b'
GRANT SELECT ON shop.* TO new_ldap
CREATE USER new_limit IDENTIFIED BY 'secret' WITH MAX_USER_CONNECTIONS 7
CREATE RESOURCE GROUP slow RU_PER_SEC = 10 PRIORITY = LOW
CREATE RESOURCE GROUP web RU_PER_SEC = 500 BURSTABLE QUERY_LIMIT = (EXEC_ELAPSED = '1.5s', ACTION = SWITCH_GROUP(slow), WATCH = PLAN DURATION = '1m')
CREATE USER new_group IDENTIFIED BY 'secret' RESOURCE GROUP web
CREATE USER new_retired PASSWORD EXPIRE ACCOUNT LOCK RESOURCE GROUP web
CREATE USER new_dynamic
GRANT RESOURCE_GROUP_ADMIN, BACKUP_ADMIN ON *.* TO new_dynamic
""".strip().splitlines()  # noqa: E501
ADMITTED, REFUSED = (
    ("app", "sha2", "young", "rules"),
    ("tls", "locked", "expired", "aged", "guessed"),
)
UPSTREAM = "privilege/privileges executor/grant executor/revoke executor/password_management"
ALL = "--accounts", "*@*", "--accounts", "!root"


def upstream_statements():
    """Yield the statements of TiDB's tests that make accounts, or the tables for their grants."""
    wanted = (
        r"(create|alter) (user|role)|grant|revoke|set default role|create (database|table)|use "
    )
    for name in UPSTREAM.split() if os.environ.get("TIDB") else ():
        text = Path(os.environ["TIDB"], f"tests/integrationtest/t/{name}.test").read_text()
        yield "USE test"
        for line in text.splitlines():
            if re.match(wanted, line, re.I) and not re.search(
                r"root|user\(|current_|''@", line, re.I
            ):
                yield line


def random_users(count=12):
    """Return users with special characters in their names, which also are their passwords."""
    chooser = random.Random(144)
    names = ("".join(chooser.choices("'\"`\\%_*?@;#-/ é\nab", k=7)) + "z" for _ in range(count))
    return list(names)


@contextmanager
def server(variable, home):
    with (
        unistore(Release(variable), home, "split-table = false") as address,
        SqlClient(SqlServer.at(address)) as sql,
    ):
        for each in TABLES:
            sql.rows(each)
        yield SimpleNamespace(address=address, sql=sql, home=home)


def admits(tidb, user, password="secret"):
    """Log in through the server's socket, over which caching_sha2_password needs no TLS."""
    try:
        with chdir(tidb.home):
            login = {"user": user.encode(), "password": password.encode()}
            pymysql.connect(unix_socket="tidb.sock", ssl_disabled=True, **login).close()
    except pymysql.MySQLError:
        return False
    return True


def shown(sql):
    """Return what SHOW CREATE USER and SHOW GRANTS show, in a form that all releases share."""
    found = {}
    for name in sql.rows("SELECT user, host FROM mysql.user WHERE user <> 'root'"):
        account = AccountName(*name)
        ((created,),) = sql.rows(f"SHOW CREATE USER {account}")
        edges = (
            "SELECT from_user, from_host FROM mysql.role_edges WHERE (to_user, to_host) = (%s, %s)"
        )
        roles = sorted(sql.rows(edges, *name))
        grants = [each.lower() for (each,) in sql.rows(f"SHOW GRANTS FOR {account}")]
        if "@" in str(roles):  # Old releases cut such a role's name.
            grants = [each for each in grants if not each.startswith("grant '")]
        # They neither quote nor sort columns, and keep a grant for each spelling of a name.
        words = {tuple(sorted(re.split(r"[ ,()]+", each.replace("`", "")))) for each in grants}
        defaults = "SELECT default_role_user FROM mysql.default_roles WHERE user = %s AND host = %s"
        found[name] = created, words, roles, sorted(sql.rows(defaults, *name))
    return found


def groups(sql):
    with suppress(StatementRejectedError):
        query = "SELECT * FROM information_schema.resource_groups WHERE name IN ('web', 'slow')"
        return sorted(sql.rows(query))
    return None


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    """Return a function that backs up the accounts of a release."""

    @cache
    def source(variable):
        home = tmp_path_factory.mktemp("source")
        with server(variable, home / "tidb") as tidb:
            sql = tidb.sql
            sql.rows("SET sql_mode = 'NO_AUTO_CREATE_USER'")
            for each in ACCOUNTS:
                sql.rows(each)
            for name in random_users():
                user = string_literal(name)
                sql.rows(f"CREATE USER {user} IDENTIFIED WITH caching_sha2_password BY {user}")
                sql.rows(f"CREATE ROLE {user}@{string_literal(name)}")
                sql.rows(f"GRANT {user}@{string_literal(name)} TO {user}")
                sql.rows(f"SET DEFAULT ROLE ALL TO {user}")
                sql.rows(f"GRANT SELECT ON {quoted(name)}.* TO {user}")
            for each in (*NEW_ACCOUNTS, *upstream_statements()):
                with suppress(StatementRejectedError):
                    sql.rows(each)
            assert not admits(tidb, "guessed", "wrong")
            sql.rows("FLUSH PRIVILEGES")
            check_logins(tidb)
            with sql.transaction() as transaction:
                end_ts = int(transaction.rows("SELECT @@tidb_current_ts")[0][0])
            copy_commits(home / "tidb" / "data", home / "store")
            backup(home / "store", home / "repo", end_ts=end_ts)
            return SimpleNamespace(repo=home / "repo", shown=shown(sql), groups=groups(sql))

    return source


def check_logins(tidb):
    assert [each for each in (*ADMITTED, *REFUSED) if admits(tidb, each)] == list(ADMITTED)
    assert not admits(tidb, "app", "")
    assert all(admits(tidb, name, name) for name in random_users())


def check_equal(tidb, source, code, output):
    """Check that the accounts are equal, except those that an older release is said to lack."""
    found = shown(tidb.sql)
    different = {e for e in {*found, *source.shown} if found.get(e) != source.shown.get(e)}
    assert not any(re.findall(r"\*[0-9A-F]{40}|\$A\$005|0x2441", output))
    check_logins(tidb)
    if source.groups and groups(tidb.sql) is None:
        listed = set(re.findall(r"account '(\w+)'@'([^']+)'", output))
        assert code == 8
        assert different <= listed, output
        assert {e for e in source.shown if e[0].startswith("new_")} <= listed
        assert ("new_ldap", "%") not in found
        assert admits(tidb, "new_group")
        assert "backup_admin" in str(found["new_dynamic", "%"])
    else:
        assert {e: found.get(e) for e in different} == {e: source.shown.get(e) for e in different}
        assert code == 0, output
        assert not source.groups or groups(tidb.sql) == source.groups


def drop_all(sql):
    names = sql.rows("SELECT user, host FROM mysql.user WHERE user <> 'root'")
    sql.rows("DROP USER " + ", ".join(str(AccountName(*each)) for each in names))
    for each in ("web", "slow") if groups(sql) else ():
        sql.rows(f"DROP RESOURCE GROUP {each}")


def load(tidb, folder):
    host, port = tidb.address.split(":")
    client = mysql_client(), "--no-defaults", "-h", host, "-P", port, "-u", "root"
    mode = "--init-command=SET sql_mode = 'NO_BACKSLASH_ESCAPES,ANSI_QUOTES'"
    command = "bash", folder / "load.sh", *client, mode
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


def restore(tidb, source, *options):
    return bkctl("restore", "--storage", source.repo, "--tidb", tidb.address, *options)


@pytest.mark.parametrize(
    ("old", "new"), [(TESTED, TESTED), (TESTED, NEWER), (NEWER, TESTED)], ids=["same", "up", "down"]
)
def test_accounts_are_equal_after_a_load_and_after_a_restore(sources, old, new, tmp_path):
    Release(new).program("tidb-server")
    source = sources(old)
    done = bkctl("export", "--storage", source.repo, *ALL, "--to", tmp_path / "export")
    assert (done.code, done.stderr) == (0, "")
    with server(new, tmp_path / "tidb") as tidb:
        # With this setting, CREATE USER rejects every hash.
        tidb.sql.rows(f"SET GLOBAL validate_password.enable = {int(old == new)}")
        check_equal(tidb, source, *load(tidb, tmp_path / "export"))
        tidb.sql.rows("REVOKE PROCESS ON *.* FROM app")
        before = shown(tidb.sql)
        code, output = load(tidb, tmp_path / "export")
        assert (code, shown(tidb.sql)) == (8, before)
        assert "account 'app'@'%' exists" in output
        drop_all(tidb.sql)
        done = restore(tidb, source, *ALL, "--json")
        check_equal(tidb, source, done.code, done.stdout + done.stderr)


def test_one_account_comes_back_and_others_are_reset_only_on_request(sources, tmp_path):
    source = sources(TESTED)
    own = [f"--accounts={each}" for each in (*ADMITTED, *REFUSED, "noted", "token*", "root")]
    own += "--accounts=reader", "--accounts=writer"
    with server(TESTED, tmp_path / "tidb") as tidb:
        sql = tidb.sql
        assert restore(tidb, source, *own).code == 0
        original = shown(sql)
        for each in (
            "DROP USER app",
            "CREATE USER later",
            "ALTER USER rules IDENTIFIED BY 'new' REQUIRE X509 PASSWORD HISTORY 9 COMMENT 'new'",
            "ALTER USER young IDENTIFIED BY 'new' PASSWORD EXPIRE ATTRIBUTE '{\"x\": {\"y\": 1}}'",
            "ALTER USER tls REQUIRE NONE FAILED_LOGIN_ATTEMPTS 3 PASSWORD_LOCK_TIME 1",
            "ALTER USER token REQUIRE X509",
            'ALTER USER noted ATTRIBUTE \'{"b": 1, "d": 2}\'',
            "GRANT SUPER, RESTORE_ADMIN ON *.* TO sha2 WITH GRANT OPTION",
            "GRANT ALL ON shop.* TO sha2",
            "GRANT DELETE, SELECT (id) ON shop.orders TO sha2 WITH GRANT OPTION",
            "GRANT reader TO sha2",
            "SET DEFAULT ROLE ALL TO sha2",
            "CREATE TABLE shop.brief (id int)",
            "GRANT SELECT (id) ON shop.brief TO sha2",
            "DROP TABLE shop.brief",
        ):
            sql.rows(each)
        changed, app = shown(sql), ("app", "%")
        assert restore(tidb, source, "--accounts", "app@%", "--dry-run").code == 0
        assert shown(sql) == changed
        done = restore(tidb, source, "--accounts", "app@%")
        assert (done.code, done.stderr) == (0, "")
        assert shown(sql) == changed | {app: original[app]}
        assert admits(tidb, "app")

        done = restore(tidb, source, *own, "--json")
        kept = {each["name"] for each in done.document["accounts"] if each["status"] == "kept"}
        assert done.code == 8
        assert kept == {f"'{e}'@'%'" for e in ("rules", "young", "tls", "token", "noted", "sha2")}
        assert shown(sql) == changed | {app: original[app]}

        done = restore(tidb, source, *own, "--replace")
        assert (done.code, done.stderr) == (0, "")
        assert shown(sql) == original | {("later", "%"): changed["later", "%"]}
        assert [each for each in (*ADMITTED, *REFUSED) if admits(tidb, each)] == list(ADMITTED)

        for each in ("shop_old", "shopxold"):
            sql.rows(f"CREATE DATABASE {each}")
        done = restore(tidb, source, *own, "--replace", "--rename", "shop=shop_old")
        assert (done.code, done.stderr) == (0, "")
        with SqlClient(SqlServer.at(tidb.address, "app", "secret")) as session:
            visible = {name for (name,) in session.rows("SHOW DATABASES LIKE 'shop%'")}
        assert visible == {"shop_old"}


def test_ten_thousand_accounts_export_in_seconds(tmp_path):
    with server(TESTED, tmp_path / "tidb") as tidb:
        for table, columns, values in (
            ("user", "authentication_string", "CONCAT('*', UPPER(SHA1({0})))"),
            ("db", "db, select_priv", "'shop', 'Y'"),
        ):
            rows = ", ".join(f"('%', 'u{e}', {values.format(e)})" for e in range(10_000))
            tidb.sql.rows(f"INSERT INTO mysql.{table} (host, user, {columns}) VALUES {rows}")
        TikvStore(tmp_path / "store").close()
        copy_commits(tmp_path / "tidb" / "data", tmp_path / "store")
    before = os.times()
    done = bkctl("export", "--db", tmp_path / "store", *ALL, "--to", tmp_path / "export")
    assert done.code == 0, done.stderr
    assert sum(os.times()[:4]) - sum(before[:4]) < 10
    text = (tmp_path / "export" / "accounts.sql").read_text()
    assert text.count("\nCREATE USER ") == text.count("\nGRANT SELECT ON `shop`.* ") == 10_000
