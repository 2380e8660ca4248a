"""Define an account as SHOW CREATE USER and SHOW GRANTS describe it, and compare two of them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from msgspec import Struct

from bkctl.tidb.schema.ddl import string_literal
from bkctl.user_data import private
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice

USAGE, GRANT_OPTION = "USAGE", "GRANT OPTION"
TOKEN_PLUGIN = "tidb_auth_token"
UNFINISHED = '"bkctl has not finished this account"'
"""The attribute of an account that stays locked until a later statement completes it.

It is not a JSON object, so the attributes of an ALTER USER replace it instead of merging with it.
"""


class AccountName(NamedTuple):
    """The name of a user or a role. TiDB keeps the host in lower case."""

    user: str
    host: str

    def __str__(self) -> str:
        """Return the name as SQL. TiDB's parser removes one @ from the start of a host."""
        host = "@" * self.host.startswith("@") + self.host
        return f"{string_literal(self.user)}@{string_literal(host)}"


class Grant(NamedTuple):
    """A static privilege, whose level is given by the names that are not empty.

    Without a table, `database` is a LIKE pattern. TiDB uses only the first pattern that matches, so
    one without privileges can hide another. It has the privilege USAGE.
    """

    database: str
    table: str
    column: str
    privilege: str

    @property
    def folded(self) -> Grant:
        """The grant with lower-case names, which is how TiDB compares them."""
        return Grant(self.database.lower(), self.table.lower(), self.column.lower(), self.privilege)


class Login(Struct, frozen=True):
    """The clauses of CREATE USER. None stands for the server's default.

    - `secret`: the password's hash, or what else the plugin stores.
    - `tls`: the SQL after REQUIRE.
    - `lifetime`, `reuse_days`, `lock_days`: in days; -1 locks without a limit.
    - `attributes`: JSON text, or "" without any.
    """

    plugin: str = "mysql_native_password"
    secret: bytes = b""
    tls: str = "NONE"
    token_issuer: str = ""
    is_locked: bool = False
    is_expired: bool = False
    lifetime: int | None = None
    history: int | None = None
    reuse_days: int | None = None
    attempts: int = 0
    lock_days: int = 0
    max_connections: int = 0
    attributes: str = ""

    def __repr__(self) -> str:
        return "Login(...)"


class Account(Struct, frozen=True):
    """A user or a role.

    - `dynamic`: whether each dynamic privilege is grantable.
    - `password_time`: when the password was set, in UTC.
    - `lockout`: the JSON of `Password_locking`, if failed logins have locked the account.
    - `doubt`: why its protection is not known for certain, or "".
    """

    name: AccountName
    login: Login = Login()
    grants: frozenset[Grant] = frozenset()
    dynamic: Mapping[str, bool] = {}
    roles: frozenset[AccountName] = frozenset()
    default_roles: frozenset[AccountName] = frozenset()
    resource_group: str = ""
    password_time: str = ""
    lockout: str = ""
    doubt: str = ""


type Accounts = Mapping[AccountName, Account]

PROTECTION: Mapping[str, Callable[[Account], object]] = {
    "password": lambda e: (e.login.plugin, e.login.secret),
    "REQUIRE": lambda e: (e.login.tls, e.login.token_issuer),
    "lock": lambda e: e.login.is_locked,
    "password expiry": lambda e: (e.login.is_expired, e.login.lifetime),
    "password reuse": lambda e: (e.login.history, e.login.reuse_days),
    "limit on failed logins": lambda e: (e.login.attempts, e.login.lock_days),
}
"""The aspects of an account that decide who can log in with it."""
_ASPECTS: Mapping[str, Callable[[Account], object]] = {
    **PROTECTION,
    "MAX_USER_CONNECTIONS": lambda e: e.login.max_connections,
    "attributes": lambda e: e.login.attributes,
    "privileges": lambda e: ({g.folded for g in e.grants if g.privilege != USAGE}, e.dynamic),
    "roles": lambda e: e.roles,
    "default roles": lambda e: e.default_roles,
    "resource group": lambda e: e.resource_group,
}


def differences(first: Account, second: Account) -> list[str]:
    """Return the names of the aspects in which two accounts differ, without their values."""
    return [name for name, of in _ASPECTS.items() if of(first) != of(second)]


def with_roles(names: Iterable[AccountName], accounts: Accounts) -> set[AccountName]:
    """Return those `names` that exist, and all roles that they reach. Roles can form cycles."""
    found, pending = set[AccountName](), list(names)
    while pending:
        if (name := pending.pop()) in accounts and name not in found:
            found.add(name)
            pending += accounts[name].roles
    return found


def inexact(what: str, problem: str) -> Notice:
    """Return the notice that something about the accounts is not as the source has it."""
    return Notice(Kind.ACCOUNT_INEXACT, {"what": what, "problem": problem})


def account_notice(name: AccountName, problem: str) -> Notice:
    """Return the notice that an account is not delivered as the source has it."""
    return inexact(f"account {private(name)}", problem)
