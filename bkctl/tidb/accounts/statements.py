"""Write the statements that create an account, or turn a live one into it, on TiDB 6.5 and later.

No failure may leave an account usable with less protection than it had:

- One CREATE USER or ALTER USER has the password and all rules for logging in, and fails as a whole.
- Every ALTER USER has a REQUIRE, because up to TiDB 8.5.8 one without it removes the requirement.
- What no clause can say, such as the age of a password that expires, needs an UPDATE of mysql.user.
  Such an account is created locked and marked as unfinished, and only that UPDATE unlocks it.
- `SESSION` keeps GRANT from creating an account without a password.

Privileges that a release may lack have statements of their own.

Source: simple.go, grant.go and revoke.go in TiDB's executor package.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from bkctl.tidb.accounts.from_rows import json_text
from bkctl.tidb.accounts.model import (
    GRANT_OPTION,
    TOKEN_PLUGIN,
    UNFINISHED,
    USAGE,
    Account,
    AccountName,
    Grant,
    Login,
)
from bkctl.tidb.schema.ddl import quoted, string_literal
from bkctl.tidb.settings.resource_groups import ResourceGroup

SESSION = "SET sql_mode = 'NO_AUTO_CREATE_USER', time_zone = '+00:00', autocommit = 1"
"""The settings that all other statements need. String literals depend on the SQL mode."""
RELOAD = "FLUSH PRIVILEGES"
"""The statement that must follow a direct change of the privilege tables."""
SHOWN_ERRORS = 1045, 1142, 1227, 1396, 1470, 1524, 1819, 1827, 3016, 3638
"""The errors of CREATE USER and ALTER USER whose texts cannot quote a hash."""

# TiDB keeps the grants on a dropped table or column, but GRANT and REVOKE reject them.
_MISSING_OBJECT = 1049, 1054, 1105, 1146
_NOT_GRANTED, _NO_GROUP = 3530, 8249
# The rules against reuse reject a password that was used before, and any secret of auth_socket.
_REUSED = 1524, 3638
_DENIED = 1142, 8121
_PRINTABLE_SECRET = re.compile(rb"[\w*=,. -]*")


class Step(Struct, frozen=True):
    """A statement, with the `fallback` statements that replace it if it fails with one of `errors`.

    `what` names it in messages. A step that `is_secret` can contain a hash.
    """

    what: str
    sql: str
    errors: tuple[int, ...] = ()
    fallback: tuple[str, ...] = ()
    is_secret: bool = False

    def __repr__(self) -> str:
        return f"Step({self.what!r})"


def placeholder(name: AccountName) -> tuple[Step, Account]:
    """Return the step that creates a locked account to be completed later, and that account.

    Its plugin is one to which `validate_password.enable` does not apply. With that setting, TiDB
    rejects any hash in CREATE USER, but not in ALTER USER.
    """
    login = Login("auth_socket", is_locked=True, attributes=UNFINISHED)
    clauses = f"IDENTIFIED WITH 'auth_socket' ACCOUNT LOCK ATTRIBUTE {string_literal(UNFINISHED)}"
    return Step("CREATE USER", f"CREATE USER {name} {clauses}"), Account(name, login)


def login_steps(account: Account, live: Account | None, *, always_ages: bool = False) -> list[Step]:
    """Return the CREATE USER, or the ALTER USER for `live`, and any UPDATE that completes it.

    With `always_ages`, the server has a `default_password_lifetime`.
    """
    new, old = account.login, Login() if live is None else live.login
    # TiDB takes an account that is locked and expired for a role, whose group cannot be changed.
    # So such an account expires only with the UPDATE, and a new password ends an earlier expiry.
    awaits_group = new.is_expired and new.is_locked and bool(group_steps(account, live))
    if live is not None and new == old and not awaits_group:
        return []
    sets_password = (
        live is None
        or awaits_group
        or (new.plugin, new.secret) != (old.plugin, old.secret)
        or (old.is_expired and not new.is_expired)
        or old.attributes == UNFINISHED
    )
    expires = bool(new.lifetime) or (new.lifetime is None and always_ages and bool(new.secret))
    keeps_age = sets_password and expires and bool(account.password_time)
    requirement, has_issuer = _requirement(new, old)
    needs_update = (
        keeps_age
        or awaits_group
        or bool(account.lockout)  # ACCOUNT UNLOCK would also end it.
        or (new.is_expired and new.lifetime != old.lifetime)
        or (new.token_issuer != old.token_issuer and not has_issuer)
        # An account keeps its issuer while it has another plugin.
        or (live is not None and old.plugin != new.plugin == TOKEN_PLUGIN and not has_issuer)
        # In ALTER USER, which can also stand in for CREATE USER, a null removes an attribute.
        or (new.attributes != old.attributes and _has_null(new.attributes))
    )
    verb = "CREATE USER" if live is None else "ALTER USER"
    clauses = [f"{verb} {account.name}"]
    if sets_password:
        clauses.append(f"IDENTIFIED WITH {string_literal(new.plugin)} AS {_secret(new.secret)}")
    clauses.append(f"REQUIRE {requirement}")
    if new.max_connections != old.max_connections:
        clauses.append(f"WITH MAX_USER_CONNECTIONS {new.max_connections}")
    clauses.append("PASSWORD EXPIRE" + _lifetime(new) * (needs_update or not new.is_expired))
    clauses.append("ACCOUNT LOCK" if new.is_locked or needs_update else "ACCOUNT UNLOCK")
    if (new.attempts, new.lock_days) != (old.attempts, old.lock_days):
        days = "UNBOUNDED" if new.lock_days < 0 else new.lock_days
        clauses.append(f"FAILED_LOGIN_ATTEMPTS {new.attempts} PASSWORD_LOCK_TIME {days}")
    attributes = new.attributes if live is None else _patch(old.attributes, new.attributes)
    attributes = UNFINISHED if needs_update else attributes
    head, tail = " ".join(clauses), attributes and f" ATTRIBUTE {string_literal(attributes)}"
    reuse = _reuse(new.history, new.reuse_days)
    step = Step(verb, f"{head} {reuse}{tail}", is_secret=True)
    if live is not None:  # The rules against reuse must not refuse the backup's own password.
        fallback = f"{head} {_reuse(0, 0)}{tail}", _alter(account, reuse)
        step = replace(step, errors=_REUSED, fallback=fallback)
    return [step, _completion(account, keeps_age=keeps_age)] if needs_update else [step]


def steps_after_create(account: Account) -> Iterator[Step]:
    """Yield what protects an account after a CREATE USER that knew nothing about the server."""
    login = account.login
    if login.tls != "NONE":
        # CREATE USER keeps a row of mysql.global_priv that a deleted account has left behind.
        yield Step("REQUIRE", _alter(account))
    if login.lifetime is None and login.secret and account.password_time:
        sql = (
            "UPDATE mysql.user SET password_last_changed = "
            f"{string_literal(account.password_time)} "
            f"WHERE {_where(account.name)} AND @@GLOBAL.default_password_lifetime > 0"
        )
        yield Step("UPDATE", sql, _DENIED, (lock_step(account).sql,))


def lock_step(account: Account) -> Step:
    """Return the step that locks an account."""
    return Step("ACCOUNT LOCK", _alter(account, "ACCOUNT LOCK"))


def _alter(account: Account, *clauses: str) -> str:
    """Return an ALTER USER that keeps the account's REQUIRE."""
    return " ".join((f"ALTER USER {account.name} REQUIRE {account.login.tls}", *clauses))


def _requirement(new: Login, old: Login) -> tuple[str, bool]:
    """Return the SQL after REQUIRE, and whether it has the token's issuer.

    The grammar does not combine that with NONE, SSL or X509, and alone it removes no requirement.
    """
    issuer = f"TOKEN_ISSUER {string_literal(new.token_issuer)}"
    if new.token_issuer and new.tls == old.tls == "NONE":
        return issuer, True
    if new.token_issuer and new.tls not in ("NONE", "SSL", "X509"):
        return f"{new.tls} {issuer}", True
    return new.tls, False


def _secret(secret: bytes) -> str:
    """Return a literal for a hash, whose salt can have quotes and control characters."""
    return f"'{secret.decode()}'" if _PRINTABLE_SECRET.fullmatch(secret) else f"0x{secret.hex()}"


def _lifetime(login: Login) -> str:
    if login.lifetime is None:
        return " DEFAULT"
    return f" INTERVAL {login.lifetime} DAY" if login.lifetime else " NEVER"


def _reuse(history: int | None, days: int | None) -> str:
    count = "DEFAULT" if history is None else history
    interval = "DEFAULT" if days is None else f"{days} DAY"
    return f"PASSWORD HISTORY {count} PASSWORD REUSE INTERVAL {interval}"


def _has_null(attributes: str) -> bool:
    def has_null(value: object) -> bool:
        return value is None or (isinstance(value, dict) and any(map(has_null, value.values())))

    return bool(attributes) and has_null(json.loads(attributes))


def _patch(old: str, new: str) -> str:
    """Return the JSON merge patch with which ALTER USER turns the attributes `old` into `new`."""

    def patch(before: object, after: object) -> object:
        if not (isinstance(before, dict) and isinstance(after, dict)):
            return after
        return dict.fromkeys(before) | {key: patch(before.get(key), e) for key, e in after.items()}

    if old == new:
        return ""
    return json_text(patch(json.loads(old or "null"), json.loads(new or "null")))


def _completion(account: Account, *, keeps_age: bool) -> Step:
    """Return the UPDATE that completes an account, and changes none that is not unfinished."""
    login, attributes = account.login, "JSON_REMOVE(user_attributes, '$.metadata')"
    for path, value in (("metadata", login.attributes), ("Password_locking", account.lockout)):
        if value:
            attributes = f"JSON_SET({attributes}, '$.{path}', {_json(value)})"
    values = {
        "account_locked": "'Y'" if login.is_locked else "'N'",
        "password_expired": "'Y'" if login.is_expired else "'N'",
        "password_lifetime": "NULL" if login.lifetime is None else str(login.lifetime),
        "token_issuer": string_literal(login.token_issuer),
        "user_attributes": attributes,
    }
    if keeps_age:
        values["password_last_changed"] = string_literal(account.password_time)
    return Step(
        "the UPDATE of mysql.user that would unlock it",
        f"UPDATE mysql.user SET {', '.join(f'{name} = {e}' for name, e in values.items())} "
        f"WHERE {_where(account.name)} AND user_attributes->'$.metadata' = {_json(UNFINISHED)}",
    )


def _json(text: str) -> str:
    return f"CAST({string_literal(text)} AS JSON)"


def _where(name: AccountName) -> str:
    return f"user = {string_literal(name.user)} AND host = {string_literal(name.host)}"


def privilege_steps(account: Account, live: Account | None = None) -> Iterator[Step]:
    """Yield the steps that give an account exactly its privileges and roles, revoking first."""
    name, live = account.name, live or Account(account.name)
    new, old = _by_object(account.grants), _by_object(live.grants)
    changed = sorted(e for e in {*new, *old} if _folded(new[e]) != _folded(old[e]))
    for each in changed:
        kept = _folded(new[each])
        if extra := [e for e in old[each] if e.folded not in kept and e.privilege != USAGE]:
            yield _revoke(name, extra)
    for privilege in sorted(live.dynamic.keys() - account.dynamic.keys()):
        yield Step("REVOKE", f"REVOKE {_dynamic(privilege)} ON *.* FROM {name}")
    for role in sorted(live.roles - account.roles):
        yield Step("REVOKE of a role", f"REVOKE {role} FROM {name}")
    # Revoking a privilege on a table also revokes it on the columns, so all are granted again.
    yield from (_grant(name, new[each]) for each in changed if new[each])
    for privilege, is_grantable in sorted(account.dynamic.items() - live.dynamic.items()):
        option = f" WITH {GRANT_OPTION}" * is_grantable
        yield Step("GRANT", f"GRANT {_dynamic(privilege)} ON *.* TO {name}{option}")
    for role in sorted(account.roles - live.roles):
        yield Step("GRANT of a role", f"GRANT {role} TO {name}")
    if account.default_roles != live.default_roles:
        roles = ", ".join(map(str, sorted(account.default_roles))) or "NONE"
        step = Step("SET DEFAULT ROLE", f"SET DEFAULT ROLE {roles} TO {name}")
        if account.default_roles == account.roles:
            # TiDB looks up a listed role's grant as for a login, which can find another account.
            step = replace(step, errors=(_NOT_GRANTED,), fallback=(f"{step.what} ALL TO {name}",))
        yield step


def _by_object(grants: Iterable[Grant]) -> dict[tuple[str, str], list[Grant]]:
    found = defaultdict[tuple[str, str], list[Grant]](list)
    for each in sorted(grants):
        found[each.database.lower(), each.table.lower()].append(each)
    return found


def _folded(grants: Iterable[Grant]) -> set[Grant]:
    return {each.folded for each in grants}


def _dynamic(privilege: str) -> str:
    return privilege if re.fullmatch(r"[A-Z]+(_[A-Z0-9]+)+", privilege) else quoted(privilege)


def _listed(grants: Iterable[Grant]) -> str:
    whole, columns = [], defaultdict[str, list[str]](list)
    for each in grants:
        if each.column:
            columns[each.privilege].append(quoted(each.column))
        else:
            whole.append(each.privilege)
    return ", ".join([*whole, *(f"{e} ({', '.join(names)})" for e, names in columns.items())])


def _object(grant: Grant) -> str:
    if grant.table:
        return quoted(grant.database, grant.table)
    return f"{quoted(grant.database)}.*" if grant.database else "*.*"


def _grant(name: AccountName, grants: Sequence[Grant]) -> Step:
    """Return the step that grants all privileges on one object."""
    first, others = grants[0], [each for each in grants if each.privilege != GRANT_OPTION]
    option = f" WITH {GRANT_OPTION}" * (len(others) < len(grants))
    sql = f"GRANT {_listed(others) or USAGE} ON {_object(first)} TO {name}{option}"
    if not first.table:
        return Step("GRANT", sql)
    key = ", ".join(map(string_literal, (name.host, name.user, first.database, first.table)))
    on_table = _members(each for each in grants if not each.column)
    on_columns = _members(each for each in grants if each.column)
    into = "REPLACE INTO mysql.{} (host, user, db, table_name, {}, column_priv) VALUES {}"
    fallback = [into.format("tables_priv", "table_priv", f"({key}, {on_table}, {on_columns})")]
    if rows := [
        f"({key}, {string_literal(column)}, {_members(e for e in grants if e.column == column)})"
        for column in sorted({each.column for each in grants} - {""})
    ]:
        fallback.append(into.format("columns_priv", "column_name", ", ".join(rows)))
    return Step("GRANT", sql, _MISSING_OBJECT, tuple(fallback))


def _members(grants: Iterable[Grant]) -> str:
    """Return privileges as a value of a SET column."""
    names = {each.privilege.removesuffix(" OPTION").title() for each in grants}
    return string_literal(",".join(sorted(names)))


def _revoke(name: AccountName, grants: Sequence[Grant]) -> Step:
    first = grants[0]
    # TiDB 6.5 ignores the rest of a list of columns once one of them has no privilege left.
    privileges = ", ".join(_listed([each]) for each in grants)
    sql = f"REVOKE {privileges} ON {_object(first)} FROM {name}"
    if not first.table:
        return Step("REVOKE", sql)
    table = f"db = {string_literal(first.database)} AND table_name = {string_literal(first.table)}"
    fallback = (
        f"DELETE FROM mysql.{each} WHERE {_where(name)} AND {table}"
        for each in ("tables_priv", "columns_priv")
    )
    return Step("REVOKE", sql, _MISSING_OBJECT, tuple(fallback))


def group_steps(
    account: Account, live: Account | None = None, groups: Sequence[ResourceGroup] = ()
) -> list[Step]:
    """Return any step that puts an account into its group, and creates `groups` if it must."""
    if account.resource_group == (live.resource_group if live else ""):
        return []
    group = quoted(account.resource_group or "default")
    step = Step("RESOURCE GROUP", _alter(account, f"RESOURCE GROUP {group}"))
    fallback = *(each.create_statement() for each in groups), step.sql
    return [replace(step, errors=(_NO_GROUP,), fallback=fallback) if groups else step]
