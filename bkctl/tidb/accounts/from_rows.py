"""Build accounts from the rows of the privilege tables, whether of a backup or of a live server.

Columns are found by name, because releases and upgraded clusters differ in their order and number.

Source: TiDB's bootstrap.go, and cache.go in its privileges package.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from bkctl.tidb.accounts.model import (
    GRANT_OPTION,
    TOKEN_PLUGIN,
    USAGE,
    Account,
    AccountName,
    Grant,
    Login,
)
from bkctl.tidb.schema.ddl import string_literal

USER, GLOBAL_PRIV = "user", "global_priv"
TABLES = (
    *(USER, GLOBAL_PRIV, "global_grants", "db", "tables_priv", "columns_priv"),
    *("role_edges", "default_roles"),
)
"""The tables of the database mysql that define the accounts."""

type Row = Mapping[str, bytes | None]
"""The values as SQL shows them, by the columns' names in lower case."""

_PLAIN = (
    "select insert update delete create drop process references alter super execute index trigger "
    "event shutdown reload file config create_user create_view show_view create_role drop_role "
    "create_routine alter_routine create_tablespace lock_tables"
)
_PRIVILEGES = {f"{each}_priv": each.upper().replace("_", " ") for each in _PLAIN.split()} | {
    "grant_priv": GRANT_OPTION,
    "show_db_priv": "SHOW DATABASES",
    "create_tmp_table_priv": "CREATE TEMPORARY TABLES",
    "repl_client_priv": "REPLICATION CLIENT",
    "repl_slave_priv": "REPLICATION SLAVE",
}
_MEMBERS = {each: each for each in _PRIVILEGES.values()} | {"GRANT": GRANT_OPTION}
# `password` is what TiDB 4.0 has left in an upgraded cluster.
_KNOWN_COLUMNS = {
    *_PRIVILEGES,
    *("host", "user", "password", "authentication_string", "plugin", "account_locked"),
    *("password_reuse_history", "password_reuse_time", "user_attributes", "token_issuer"),
    *("password_expired", "password_last_changed", "password_lifetime", "max_user_connections"),
}
_UNSET = None, b"", b"N", b"0"
_ATTRIBUTES = {"metadata", "resource_group", "Password_locking"}
_ATTEMPTS, _LOCK_DAYS = "failed_login_attempts", "password_lock_time_days"
_TLS_TYPES = {-1: "NONE", 0: "NONE", 1: "SSL", 2: "X509"}
_TLS_SPECIFIED = 3
_TLS_CLAUSES = {
    "ssl_cipher": "CIPHER",
    "x509_issuer": "ISSUER",
    "x509_subject": "SUBJECT",
    "san": "SAN",
}


def name_in(row: Row, prefix: str = "") -> AccountName:
    """Return the account in a row's columns `user` and `host`, whose names have a `prefix`."""
    return AccountName(_text(row, f"{prefix}user"), _text(row, f"{prefix}host").lower())


def accounts_in(tables: Mapping[str, Iterable[Row]]) -> dict[AccountName, Account]:
    """Return the accounts that the rows of `TABLES` define. Rows without an account are ignored."""
    tls = {name_in(row): _text(row, "priv") for row in tables.get(GLOBAL_PRIV, ())}
    grants = defaultdict[AccountName, set[Grant]](set)
    for name, grant in _grants(tables):
        grants[name].add(grant)
    dynamic = defaultdict[AccountName, dict[str, bool]](dict)
    for row in tables.get("global_grants", ()):
        dynamic[name_in(row)][_text(row, "priv").upper()] = _is_set(row, "with_grant_option")
    roles = _edges(tables.get("role_edges", ()), "to_", "from_")
    defaults = _edges(tables.get("default_roles", ()), "", "default_role_")
    users = {name_in(row): row for row in tables.get(USER, ())}
    return {
        name: replace(
            _account(name, row, tls.get(name, "")),
            grants=frozenset(grants[name] | _switched_on(row, "")),
            dynamic=dynamic[name],
            roles=frozenset(roles[name]),
            default_roles=frozenset(defaults[name] & roles[name]),
        )
        for name, row in users.items()
    }


def _account(name: AccountName, row: Row, tls: str) -> Account:
    """Return an account without its privileges. What bkctl does not know becomes its `doubt`."""
    unknown = [f"mysql.user.{e}" for e in row.keys() - _KNOWN_COLUMNS if row[e] not in _UNSET]
    if (requirement := _requirement(tls)) is None:
        unknown.append("mysql.global_priv")
    stored = _object(_text(row, "user_attributes"))
    if stored is None or not _are_known(stored):
        unknown.append("mysql.user.user_attributes")
        stored = {}
    locking = stored.get("Password_locking", {})
    plugin = _text(row, "plugin") or Login().plugin
    login = Login(
        plugin=plugin,
        secret=row.get("authentication_string") or b"",
        tls=requirement or "X509",
        token_issuer=_text(row, "token_issuer") if plugin == TOKEN_PLUGIN else "",
        is_locked=_is_set(row, "account_locked"),
        is_expired=_is_set(row, "password_expired"),
        lifetime=_number(row, "password_lifetime"),
        history=_number(row, "password_reuse_history"),
        reuse_days=_number(row, "password_reuse_time"),
        attempts=locking.get(_ATTEMPTS, 0),
        lock_days=locking.get(_LOCK_DAYS, 0),
        max_connections=_number(row, "max_user_connections") or 0,
        attributes=json_text(stored["metadata"]) if "metadata" in stored else "",
    )
    group = str(stored.get("resource_group") or "").lower()
    doubt = f"bkctl does not know its value in {', '.join(sorted(unknown))}"
    return Account(
        name,
        login,
        resource_group="" if group == "default" else group,
        password_time=_text(row, "password_last_changed"),
        lockout=json_text(locking) if locking.get("auto_account_locked") == "Y" else "",
        doubt=doubt if unknown else "",
    )


def _are_known(attributes: Mapping[str, Any]) -> bool:
    locking = attributes.get("Password_locking", {})
    return (
        attributes.keys() <= _ATTRIBUTES
        and isinstance(locking, dict)
        and all(type(locking.get(each, 0)) is int for each in (_ATTEMPTS, _LOCK_DAYS))
    )


def json_text(value: object) -> str:
    """Return JSON in one spelling, so that equal values have equal texts."""
    return json.dumps(value, ensure_ascii=False, sort_keys=True)


def _object(text: str) -> dict[str, Any] | None:
    """Parse a JSON object, which is empty without any text. Return None for anything else."""
    try:
        value = json.loads(text or "{}")
    except ValueError:
        return None
    return value if isinstance(value, dict) else None


def _requirement(text: str) -> str | None:
    """Return the SQL after REQUIRE for a value of mysql.global_priv, or None if it is unknown."""
    stored = _object(text)
    if stored is None or stored.keys() - {"ssl_type", *_TLS_CLAUSES}:
        return None
    if (kind := stored.get("ssl_type", 0)) != _TLS_SPECIFIED:
        return _TLS_TYPES.get(kind) if isinstance(kind, int) else None
    clauses = (
        f"{clause} {string_literal(str(stored[key]))}"
        for key, clause in _TLS_CLAUSES.items()
        if stored.get(key)
    )
    return " ".join(clauses) or "CIPHER ''"


def _grants(tables: Mapping[str, Iterable[Row]]) -> Iterator[tuple[AccountName, Grant]]:
    for row in tables.get("db", ()):
        if database := _text(row, "db"):  # An empty name would make the grant global.
            own = _switched_on(row, database) or {Grant(database, "", "", USAGE)}
            yield from ((name_in(row), each) for each in own)
    for table, column in (("tables_priv", "table_priv"), ("columns_priv", "column_priv")):
        for row in tables.get(table, ()):
            names = [_text(row, each) for each in ("db", "table_name", "column_name")]
            if all(names if table == "columns_priv" else names[:2]):
                # TiDB ignores a member that it does not know.
                known = filter(None, map(_MEMBERS.get, _text(row, column).upper().split(",")))
                yield from ((name_in(row), Grant(names[0], names[1], names[2], e)) for e in known)


def _switched_on(row: Row, database: str) -> set[Grant]:
    return {Grant(database, "", "", name) for e, name in _PRIVILEGES.items() if _is_set(row, e)}


def _edges(rows: Iterable[Row], owner: str, role: str) -> dict[AccountName, set[AccountName]]:
    found = defaultdict[AccountName, set[AccountName]](set)
    for row in rows:
        found[name_in(row, owner)].add(name_in(row, role))
    return found


def _text(row: Row, column: str) -> str:
    return (row.get(column) or b"").decode(errors="replace")


def _is_set(row: Row, column: str) -> bool:
    return row.get(column) == b"Y"


def _number(row: Row, column: str) -> int | None:
    return None if (value := row.get(column)) is None else int(value)
