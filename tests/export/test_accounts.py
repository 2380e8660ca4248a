"""`export --accounts` writes private SQL, which never gives an account less protection."""

import re
import shlex
import subprocess

import pytest

from bkctl.repository.read.chain_reader import open_chain
from bkctl.storage.local import LocalStorage
from bkctl.tidb.table_filter import TableFilter
from tests.support.console import bkctl
from tests.support.fake_cluster.sql import SqlProblem, SqlServer
from tests.support.integration.sql_scripts import mysql_client
from tests.support.partial_backups import make_partial
from tests.support.real_stores import real_backups
from tests.support.tidb.accounts import (
    HASH,
    SAMPLE,
    TAKEOVERS,
    backed_up_accounts,
    drop_account,
    edge,
    user,
    with_takeovers,
)
from tests.tidb.made import number, row_key

CORRUPT = b"\x80\x00\x09\x00\x00\x00" + HASH.encode()[:3]


def export(folder, *options, source=None):
    source = source or ("--storage", folder / "repo")
    return bkctl("export", *source, "--to", folder / "out", "--jobs", 1, *options)


def created(folder):
    lines = (folder / "out" / "accounts.sql").read_text().splitlines()
    return {each.split("'")[1]: each for each in lines if each.startswith("CREATE USER")}


@pytest.mark.parametrize("source", [("--storage", "repo"), ("--db", "store")])
def test_an_account_brings_its_roles_and_its_hash_reaches_only_a_private_file(tmp_path, source):
    backed_up_accounts(
        tmp_path, SAMPLE | {"role_edges": [edge("reader", "app"), edge("app", "reader")]}
    )
    done = export(tmp_path, "--accounts", "a?p", "--json", source=(source[0], tmp_path / source[1]))
    assert (done.code, done.stderr) == (0, "")
    assert done.document["accounts"] == [{"name": "'app'@'%'"}, {"name": "'reader'@'%'"}]
    files = {each.name: each for each in (tmp_path / "out").iterdir()}
    assert files.keys() == {"accounts.sql", "load.sh", "metadata"}
    assert [name for name, each in files.items() if HASH in each.read_text()] == ["accounts.sql"]
    assert files["accounts.sql"].stat().st_mode & 0o077 == 0
    assert HASH not in done.stdout
    text = files["accounts.sql"].read_text()
    assert text.index("NO_AUTO_CREATE_USER") < text.rindex("CREATE USER") < text.index("\nGRANT")
    for each in (
        "GRANT INSERT ON `shop`.* TO 'app'@'%';",
        "GRANT SELECT ON `shop`.`t` TO 'reader'@'%';",
        "GRANT 'reader'@'%' TO 'app'@'%';",
        "GRANT 'app'@'%' TO 'reader'@'%';",
    ):
        assert each in text.splitlines()


def test_a_lost_require_locks_the_account(tmp_path):
    backed_up_accounts(tmp_path, SAMPLE | {"global_priv": [SAMPLE["global_priv"][0], CORRUPT]})
    refused = export(tmp_path, "--accounts", "app", "--accounts", "secure")
    assert refused.code == 5
    assert "--skip-damaged" in refused.stderr
    done = export(tmp_path, "--accounts", "app", "--accounts", "secure", "--skip-damaged")
    assert done.code == 8
    assert "account 'secure'@'%': it comes back locked" in done.stderr
    assert "ACCOUNT LOCK" in created(tmp_path)["secure"]
    assert "ACCOUNT UNLOCK" in created(tmp_path)["app"]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("table", "row", "is_lost", "locked"),
    [
        ("global_priv", 2, True, {"root", "secure", "reader"}),
        ("global_priv", 1, False, {"root", "app", "reader"}),
        ("user", 2, False, {"app", "reader"}),
        ("db", 1, True, {"reader"}),
        ("db", 1, False, {"app", "reader"}),
        ("tables_priv", 1, False, {"app", "reader"}),
        ("role_edges", 1, False, {"app", "reader"}),
    ],
)
def test_lost_and_uncertain_keys_of_a_partial_backup(tmp_path, table, row, is_lost, locked):
    backed_up_accounts(tmp_path)
    with LocalStorage(tmp_path / "repo") as storage:
        chain = open_chain(storage)
        (info,) = chain.tables(TableFilter.parse([f"mysql.{table}"]))
    keys = [tuple(row_key(info.id, number(each)) for each in (row, row + 1))]
    damage = (keys, []) if is_lost else ([], keys)
    make_partial(tmp_path / "repo", chain.backups[-1], tmp_path / "repo" / "partial", *damage)
    if is_lost:
        refused = export(tmp_path, "partial", "--accounts", "*")
        assert (refused.code, "--allow-gaps" in refused.stderr) == (2, True)
    done = export(tmp_path, "partial", "--accounts", "*", *["--allow-gaps"] * is_lost)
    assert done.code == 8, done.stderr
    assert {name for name, sql in created(tmp_path).items() if "ACCOUNT LOCK" in sql} == locked
    assert load(tmp_path, {})[0].returncode == 8


def test_a_pattern_without_an_account_does_not_succeed(tmp_path):
    backed_up_accounts(tmp_path)
    assert export(tmp_path, "--accounts", "ap%").code == 2
    done = export(tmp_path, "--accounts", "app", "--accounts", "typo", "--dry-run")
    assert (done.code, "typo: no account matches" in done.stderr) == (8, True)
    done = export(tmp_path, "--accounts", "*", "--accounts", "!app@localhost", "--dry-run")
    assert (done.code, "it excludes no account" in done.stderr) == (8, True)
    assert export(tmp_path, "--accounts", "app", "--filter", "test.*").code == 2
    assert not (tmp_path / "out").exists()


def test_a_dropped_account_leads_to_the_last_backup_that_has_it(tmp_path):
    backed_up_accounts(tmp_path)
    first = drop_account(tmp_path, "secure")
    refused = export(tmp_path, "--accounts", "secure@%")
    assert refused.code == 2
    words = shlex.split(refused.stderr.split(", run: bkctl ")[1])
    assert first in words
    assert (bkctl(*words).code, list(created(tmp_path))) == (0, ["secure"])
    hidden = export(tmp_path / "other", "--accounts=secure", "--redact", source=words[2:4])
    assert (first in hidden.stderr, "secure" in hidden.stderr) == (True, False)


def test_lost_schemas_advise_no_export_of_rows(tmp_path):
    backed_up_accounts(tmp_path)
    for path in (tmp_path / "repo").glob("*/*.sst"):
        path.write_bytes(bytes(8) + path.read_bytes()[8:])
    done = export(tmp_path, "--accounts", "app")
    assert (done.code, done.stderr.count("--skip-damaged")) == (5, 1)
    assert "table ID" not in done.stderr


def test_a_filtered_backup_is_refused_without_useless_advice(tmp_path):
    end_ts, source = backed_up_accounts(tmp_path), ("--storage", tmp_path / "filtered")
    options = "--end-ts", end_ts, "--filter", "test.*", "--jobs", 1
    assert bkctl("backup", "--db", tmp_path / "store", *source, *options).code == 0
    done = export(tmp_path, "--accounts", "*", source=source)
    assert (done.code, "the source has no accounts" in done.stderr) == (2, True)
    assert "--allow-gaps" not in done.stderr


def test_backups_of_br_and_its_log(tmp_path):
    backups = real_backups()
    done = export(tmp_path, "--accounts", "*", source=("--storage", backups / "shop"))
    assert (done.code, "the source has no accounts" in done.stderr) == (2, True)
    source = "--storage", backups / "full"
    for name, more in (("alone", ()), ("later", ("--log", backups / "log"))):
        done = export(tmp_path / name, "--accounts", "*", *more, source=source)
        assert done.code == 0, done.stderr
        assert list(created(tmp_path / name)) == ["root"]


def load(folder, errors, address="127.0.0.1", lifetime=0):
    """Run load.sh; `errors` maps the starts of statements to their error numbers."""

    def answer(statement):
        for start, code in errors.items():
            if statement.startswith(start):
                raise SqlProblem(code, f"rejected: {statement}")
        if "'ready'" in statement:
            return [["ready", 1, "root@%", address, lifetime]]
        return [["stage ended"]] if "'stage '" in statement else []

    with SqlServer(answer) as server:
        host, port = server.address.split(":")
        client = mysql_client(), "--no-defaults", "-h", host, "-P", port, "-u", "root"
        command = "bash", folder / "out" / "load.sh", *client
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert HASH not in done.stdout + done.stderr
    named = (
        e
        for e in server.statements
        if re.search("'@'|REPLACE INTO|UPDATE mysql", e) and "ready" not in e
    )
    return done, list(named)


def test_the_script_skips_what_it_has_not_created_and_goes_on(tmp_path):
    users = [*SAMPLE["user"], user("limited", Max_user_connections="3")]
    backed_up_accounts(tmp_path, SAMPLE | {"user": users})
    assert export(tmp_path, "--accounts", "*").code == 0
    assert load(tmp_path, {})[0].returncode == 0

    errors = {"CREATE USER 'app'": 1396, "CREATE USER 'root'": 1064, "CREATE USER 'secure'": 1819}
    done, run = load(tmp_path, errors | {"GRANT SELECT ON `shop`.`t`": 1146, "DO ": 1054})
    assert done.returncode == 8
    assert done.stderr.splitlines()[:-1] == [
        "error: account 'app'@'%' exists, and was left as it is",
        "error: account 'root'@'%': it was not created: TiDB rejects it (error 1064)",
        "error: account 'limited'@'%': this TiDB ignores MAX_USER_CONNECTIONS",
    ]
    later = [each for each in run if not each.startswith("CREATE USER")]
    assert [each.split()[0] for each in later] == ["CREATE", "ALTER", "GRANT", "ALTER", "REPLACE"]
    assert all("REQUIRE X509" in each for each in later if each.startswith("ALTER"))

    done, run = load(tmp_path, {"SET sql_mode": 1231})
    assert (done.returncode, run) == (1, [])


@pytest.mark.parametrize("client", sorted({each[0] for each in TAKEOVERS}))
def test_the_script_creates_no_account_that_takes_over_its_login(tmp_path, client):
    tables, near = with_takeovers(client)
    backed_up_accounts(tmp_path, {"user": [*tables["user"], user("root", Super_priv="Y")]})
    assert export(tmp_path, "--accounts", "*").code == 0
    done, run = load(tmp_path, {}, client)
    assert done.returncode == 8
    assert set(re.findall(r"account (.*) was left out", done.stderr)) == near
    names = re.findall(r"'\w+'@'.*?'", " ".join(run))
    assert near.isdisjoint(names)
    assert len(names) == 2 * (len(tables["user"]) + 1 - len(near))


def test_the_script_renews_no_password_that_the_default_lifetime_has_expired(tmp_path):
    backed_up_accounts(tmp_path, {"user": [user("app", Password_last_changed="2020-01-02")]})
    assert export(tmp_path, "--accounts", "app").code == 0
    done, (_, update) = load(tmp_path, {})
    assert done.returncode == 0
    assert re.match("UPDATE .* password_last_changed = '2020-01-02' WHERE user = 'app'", update)

    for lifetime in (0, 90):
        done, run = load(tmp_path, {"UPDATE": 1142}, lifetime=lifetime)
        assert done.returncode == 8
        assert run[2:] == ["ALTER USER 'app'@'%' REQUIRE NONE ACCOUNT LOCK"] * bool(lifetime)
        assert ("the account was locked" in done.stderr) == bool(lifetime)
