"""A made-up TiDB with accounts, and a server that answers a restore's queries about its own."""

import re

from bkctl.codec.varint import encode_uvarint
from bkctl.repository.read.chain_reader import open_chain
from bkctl.storage.local import LocalStorage
from bkctl.tidb.table_filter import TableFilter
from examples.tikv_store import TikvStore
from tests.support.console import bkctl
from tests.support.fake_cluster.sql import SqlProblem
from tests.support.take_backup import backup
from tests.tidb.made import MadeTidb, column, number, row_key, row_v2

HASH = "*" + "A1" * 20
TABLES = [
    "user",
    "global_priv",
    "global_grants",
    "db",
    "tables_priv",
    "columns_priv",
    "role_edges",
    "default_roles",
]


def user(name, **more):
    """Return a row of mysql.user."""
    row = {"Host": "%", "User": name, "authentication_string": HASH, "Account_locked": "N"}
    return row | more


def edge(role, to):
    return {"FROM_HOST": "%", "FROM_USER": role, "TO_HOST": "%", "TO_USER": to}


SAMPLE = {
    "user": [user("root"), user("app"), user("secure"), user("reader", Account_locked="Y")],
    "global_priv": [
        {"Host": "%", "User": "app", "Priv": "{}"},
        {"Host": "%", "User": "secure", "Priv": '{"ssl_type":2}'},
    ],
    "db": [{"Host": "%", "DB": "shop", "User": "app", "Insert_priv": "Y"}],
    "tables_priv": [
        {"Host": "%", "DB": "shop", "User": "reader", "Table_name": "t", "Table_priv": "Select"}
    ],
    "role_edges": [edge("reader", "app")],
}

TAKEOVERS = [
    (client, user, host, takes_over)
    for client, user, near, far in (
        ("127.0.0.1", "root", "127.% 127.0.0.0/255.0.0.0 127.0.0.1 localhost", "10.% 127.0.0.11"),
        ("127.0.0.1", "rooted", "", "127.% localhost"),
        ("127.0.1.1", "root", "localhost 127.%", "127.0.0.1"),
        ("::1", "root", "localhost ::1", "127.0.0.1"),
        ("10.0.0.9", "root", "10.0.0._ %.9 10.0.0.9", "localhost 10.0.0.90 10.0.0 10.1.%"),
    )
    for hosts, takes_over in ((near, True), (far, False))
    for host in hosts.split()
]
"""Whether a new account can take over the login of 'root'@'%' from a client's address."""


def with_takeovers(client):
    """Return the tables with the accounts of a client's cases, and the names that take over."""
    cases = [each[1:] for each in TAKEOVERS if each[0] == client]
    users = [user(name, Host=host, Super_priv="Y") for name, host, _ in cases]
    return {"user": users}, {f"'{name}'@'{host}'" for name, host, takes in cases if takes}


def columns_of(rows):
    return list(dict.fromkeys(name for row in rows for name in row)) or ["Host"]


def write_accounts(tidb, tables):
    """Create the privilege tables with text columns. A row of bytes is stored as it is."""
    for table in TABLES:
        rows = tables.get(table, [])
        names = columns_of(row for row in rows if isinstance(row, dict))
        columns = [column(at, name) for at, name in enumerate(names, 1)]
        info = tidb.create_table("mysql", table, cols=columns, pk_is_handle=False)
        for handle, row in enumerate(rows, 1):
            if isinstance(row, dict):
                values = (row[name].encode() if name in row else None for name in names)
                stored = row_v2(dict(enumerate(values, 1)))
            tidb.put(row_key(info["id"], number(handle)), stored if isinstance(row, dict) else row)


def backed_up_accounts(folder, tables=SAMPLE):
    """Write the store `folder`/store, back it up to `folder`/repo, and return the timestamp."""
    with TikvStore(folder / "store") as store:
        store.set_regions([(2, b"", b"", 1)])
        tidb = MadeTidb(store, 1 << 58)
        with store.batched():
            write_accounts(tidb, tables)
            tidb.create_table("test", "t")
        end_ts = tidb.mark()
        store.flush()
    backup(folder / "store", folder / "repo", end_ts=end_ts)
    return end_ts


def drop_account(folder, name):
    """Drop an account of SAMPLE in an incremental backup, and return the name of its base."""
    with LocalStorage(folder / "repo") as storage:
        chain = open_chain(storage)
        (table,) = chain.tables(TableFilter.parse(["mysql.user"]))
    handle, ts = [each["User"] for each in SAMPLE["user"]].index(name) + 1, chain.end_ts
    with TikvStore(folder / "store") as store:
        record = b"D" + encode_uvarint(ts + 1)
        store.write_record(row_key(table.id, number(handle)), ts + 2, record)
        store.flush()
    options = "--storage", folder / "repo", "--end-ts", ts + 3, "--name", "later", "--jobs", 1
    assert bkctl("backup", "--db", folder / "store", "--incremental", *options).code == 0
    return chain.backups[-1]


class LiveAccounts:
    """Shows the rows `before` until a statement changes something, and then those `after`.

    `errors` maps regular expressions to the error numbers of the statements that match them. As
    with a syntax error, the text quotes the statement.
    """

    def __init__(self, before, after=None, errors=None, login="root@%", client="10.0.0.9"):
        self._tables, self._after, self._client = before, after or before, client
        self._errors, self._login, self.changes = errors or {}, login, []

    def answer(self, statement):
        if found := re.fullmatch(r"(SHOW COLUMNS|SELECT CAST.*) FROM mysql\.(\w+)", statement):
            rows = self._tables.get(found[2], [])
            # This is the only table without a column Host.
            names = columns_of([edge("", "")] if found[2] == "role_edges" else rows)
            if found[1] == "SHOW COLUMNS":
                return [[each] for each in names]
            return [[row.get(each) for each in names] for row in rows]
        if statement.startswith("SELECT CURRENT_USER()"):
            return [[self._login, self._login.replace("%", self._client), 0]]
        if not re.match(r"SET (?!DEFAULT)", statement):
            self.changes.append(statement)
            self._tables = self._after
        for pattern, code in self._errors.items():
            if re.match(pattern, statement):
                raise SqlProblem(code, f"rejected: {statement}")
        return []
