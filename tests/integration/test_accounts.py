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
            return SimpleNamespace(repo=back_up(tidb), shown=shown(sql), groups=groups(sql))

    return source


def back_up(tidb):
    """Back up the server, and return the repository."""
    store, repo = tidb.home.with_name("store"), tidb.home.with_name("repo")
    with tidb.sql.transaction() as transaction:
        end_ts = int(transaction.rows("SELECT @@tidb_current_ts")[0][0])
    copy_commits(tidb.home / "data", store)
    backup(store, repo, end_ts=end_ts)
    return repo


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


PLUGINS = (
    "mysql_native_password BY 'secret'",
    "mysql_native_password BY 'other'",
    "mysql_native_password BY ''",
    "caching_sha2_password BY 'secret'",
    "tidb_sm3_password BY 'secret'",
    "auth_socket AS 'someone'",
    "tidb_auth_token",
)
OPTIONS = (
    ("PASSWORD EXPIRE NEVER", "PASSWORD EXPIRE INTERVAL 9 DAY", "PASSWORD EXPIRE INTERVAL 99 DAY"),
    ("PASSWORD EXPIRE",),
    ("PASSWORD HISTORY 0", "PASSWORD HISTORY 5"),
    ("PASSWORD REUSE INTERVAL 0 DAY", "PASSWORD REUSE INTERVAL 4 DAY"),
    ("FAILED_LOGIN_ATTEMPTS 1", "FAILED_LOGIN_ATTEMPTS 1 PASSWORD_LOCK_TIME UNBOUNDED"),
    ("PASSWORD_LOCK_TIME 2",),
    ("COMMENT 'one'", """ATTRIBUTE '{"a": {"b": 1}}'""", """ATTRIBUTE '{"a": {"c": 2}, "d": 3}'"""),
    ("ACCOUNT LOCK",),
)
NEW_OPTIONS = ("RESOURCE GROUP web", "RESOURCE GROUP slow"), ("WITH MAX_USER_CONNECTIONS 7",)
REQUIREMENTS = "SSL", "X509", "CIPHER 'AES128-SHA'", "ISSUER '/O=a' SUBJECT '/CN=b' SAN 'DNS:c'"
PRIVILEGES = "SELECT ON shop.*", "UPDATE (note) ON shop.orders", "BACKUP_ADMIN ON *.*"
RANDOM_USERS = [f"u{each}" for each in range(60)]


def make_random_accounts(tidb, chooser):
    """Give `RANDOM_USERS` random options. Each has had the password that most others have."""
    sql, options = tidb.sql, OPTIONS
    if groups(sql) is not None:
        options = *NEW_OPTIONS, *OPTIONS
        for each in ("web", "slow"):
            sql.rows(f"CREATE RESOURCE GROUP {each} RU_PER_SEC = 500")

    def some(choices):
        return [chooser.choice(each) for each in choices if chooser.random() < 0.5]

    for user in RANDOM_USERS:
        sql.rows(f"CREATE USER {user} IDENTIFIED WITH tidb_auth_token REQUIRE TOKEN_ISSUER 'old'")
        alter, plugin = f"ALTER USER {user}", chooser.choice(PLUGINS)
        sql.rows(f"{alter} IDENTIFIED WITH {PLUGINS[0]} PASSWORD HISTORY 5")
        if plugin != PLUGINS[0]:
            sql.rows(f"{alter} IDENTIFIED WITH {plugin} PASSWORD HISTORY 0")
            sql.rows(f"{alter} PASSWORD HISTORY 5")
        if plugin == "tidb_auth_token":
            sql.rows(f"{alter} REQUIRE TOKEN_ISSUER '{chooser.choice(('', 'a', 'b'))}'")
        for each in (*some([["PASSWORD HISTORY DEFAULT"]]), *some(options)):
            sql.rows(f"{alter} {each}")
        admits(tidb, user, "wrong")  # This locks some accounts.
        for each in some([REQUIREMENTS]):  # It is last, because any other ALTER USER removes it.
            sql.rows(f"{alter} REQUIRE {each}")
        for each in some([PRIVILEGES]):
            sql.rows(f"GRANT {each} TO {user}")
    sql.rows("UPDATE mysql.user SET password_last_changed = NOW() - INTERVAL 10 DAY")
    sql.rows("FLUSH PRIVILEGES")


def check_as_shown(sql, expected):
    found = shown_with_options(sql)
    assert {e: found.get(e) for e in expected if found.get(e) != expected[e]} == {
        e: expected[e] for e in expected if found.get(e) != expected[e]
    }


def shown_with_options(sql):
    """Return `shown`, and the options that SHOW CREATE USER omits."""
    query = """SELECT user, host,
        IFNULL(NULLIF(user_attributes->>'$.resource_group', 'default'), ''),
        IF(plugin = 'tidb_auth_token', token_issuer, ''), password_lifetime FROM mysql.user"""
    options = {row[:2]: row[2:] for row in sql.rows(query)}
    # It also shows an issuer that is not in use, because the account has another plugin.
    return {
        name: (re.sub(r" token_issuer \S*", "", created), *more, options[name])
        for name, (created, *more) in shown(sql).items()
    }


def barred(sql):
    """Return the accounts that failed logins have locked, or whose password is too old."""
    query = """SELECT user FROM mysql.user WHERE password_expired = 'N' AND (
        user_attributes->>'$.Password_locking.auto_account_locked' = 'Y'
        OR password_lifetime > 0 AND password_last_changed < NOW() - INTERVAL 9 DAY)"""
    return set(sql.rows(query))


@pytest.mark.parametrize("seed", [1, 2])
def test_random_options_survive_a_load_a_restore_and_a_reset(seed, tmp_path):
    chooser = random.Random(seed)
    with server(TESTED, tmp_path / "tidb") as tidb:
        sql = tidb.sql
        make_random_accounts(tidb, chooser)
        source = SimpleNamespace(repo=back_up(tidb))
        expected, were_barred = shown_with_options(sql), barred(sql)
        assert were_barred
        done = bkctl("export", "--storage", source.repo, *ALL, "--to", tmp_path / "export")
        assert (done.code, done.stderr) == (0, ""), done.stderr

        drop_all(sql)
        # DELETE FROM mysql.user leaves such rows, which CREATE USER does not overwrite.
        left = ", ".join(f"('%', '{each}', '{{}}')" for each in RANDOM_USERS[::2])
        sql.rows(f"INSERT INTO mysql.global_priv (host, user, priv) VALUES {left}")
        sql.rows(f"SET GLOBAL validate_password.enable = {seed % 2}")
        assert load(tidb, tmp_path / "export") == (0, "All accounts were created.\n")
        check_as_shown(sql, expected)
        assert barred(sql) == were_barred

        drop_all(sql)
        done = restore(tidb, source, *ALL)
        assert (done.code, done.stderr) == (0, ""), done.stderr
        check_as_shown(sql, expected)
        assert barred(sql) == were_barred

        drop_all(sql)
        sql.rows("SET GLOBAL validate_password.enable = 0")
        make_random_accounts(tidb, chooser)
        done = restore(tidb, source, *ALL, "--replace")
        assert (done.code, done.stderr) == (0, ""), done.stderr
        check_as_shown(sql, expected)
        assert barred(sql) >= were_barred


def test_loaded_views_do_without_a_missing_definer_and_reveal_nothing(tmp_path):
    views = {"a_outer": ("weak", "m"), "m": ("gone", "orders"), "z_outer": ("gone", "m")}
    views["kept"] = "root", "orders"
    with server(TESTED, tmp_path / "tidb") as tidb:
        sql = tidb.sql
        for each in ("CREATE USER gone, weak, guest", "GRANT SELECT ON shop.* TO gone, weak"):
            sql.rows(each)
        for name in ("m", "a_outer", "z_outer", "kept"):
            definer, table = views[name]
            sql.rows(f"CREATE DEFINER = {definer} VIEW shop.{name} AS SELECT id FROM shop.{table}")
            sql.rows(f"GRANT SELECT ON shop.{name} TO guest")
        sql.rows("REVOKE SELECT ON shop.* FROM weak")
        sql.rows("GRANT SELECT ON shop.m TO weak")
        options = "--filter", "shop.*", "--format", "sql", "--to", tmp_path / "export"
        assert bkctl("export", "--storage", back_up(tidb), *options).code == 0
        sql.rows("DROP DATABASE shop")
        sql.rows("DROP USER gone")

        code, output = load(tidb, tmp_path / "export")
        changed = re.findall(r"error: view shop.(\w+): its definer", output)
        assert (code, sorted(changed)) == (8, ["a_outer", "m", "z_outer"]), output
        for name in views:
            sql.rows(f"SELECT * FROM shop.{name}")
        with SqlClient(SqlServer.at(tidb.address, "guest")) as guest:
            guest.rows("SELECT * FROM shop.kept")
            for name in changed:
                with pytest.raises(StatementRejectedError):
                    guest.rows(f"SELECT * FROM shop.{name}")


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
