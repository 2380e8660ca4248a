"""Restore accounts into a running TiDB, by comparing them with the live ones.

A missing account is created locked and marked as unfinished, gets its privileges, and becomes
usable with its last statement. Any later run completes a marked account, without a checkpoint.

`--replace` changes an account in place, so its sessions, and the grants of it as a role, remain.
Its password and protection come first: if TiDB rejects them, it gets no privileges either.

In the end, the accounts are read again, because TiDB accepts some clauses and ignores them. One
whose protection is then neither the backup's nor what it was before is locked.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import StrEnum

from msgspec import Struct

from bkctl.clients.sql import SqlError, SqlServer, StatementRejectedError
from bkctl.errors import UsageError
from bkctl.restore.tidb.session import RestoreSession, sql_phase
from bkctl.tidb.accounts import statements
from bkctl.tidb.accounts.from_rows import TABLES, Row, accounts_in
from bkctl.tidb.accounts.model import (
    PROTECTION,
    UNFINISHED,
    Account,
    AccountName,
    account_notice,
    differences,
    with_roles,
)
from bkctl.tidb.accounts.renamed_grants import is_like, renamed
from bkctl.tidb.accounts.selection import Selection, needed_groups
from bkctl.tidb.accounts.statements import Step
from bkctl.tidb.rewrite.rename_rules import Renames
from bkctl.tidb.schema.ddl import quoted
from bkctl.verdict.notice import Notice, routine

_SETTINGS = statements.SESSION, "SET sql_select_limit = 9223372036854775807"
_DIRECT_CHANGES = "UPDATE", "REPLACE", "DELETE"


class Status(StrEnum):
    """What a restore has done with an account, or would do in a dry run."""

    CREATED = "created"
    RESET = "reset"
    EQUAL = "equal"
    KEPT = "kept"
    """It exists, differs, and was left as it is."""
    SKIPPED = "skipped"
    """It is missing, but could lock the restore's own user out."""
    FAILED = "failed"
    """It still differs, because TiDB has rejected or ignored something."""


class RestoredAccount(Struct):
    """The outcome for one account. `differences` names what is not as in the backup.

    With `needs_replace`, it was kept only because --replace did not select it.
    """

    name: AccountName
    status: Status
    differences: list[str] = []
    notices: list[Notice] = []
    needs_replace: bool = False


class AccountsRequest(Struct, frozen=True):
    """The accounts to restore, the server, and whether existing accounts are reset."""

    selection: Selection
    sql: SqlServer
    renames: Renames
    replaces: bool = False


def check_accounts(request: AccountsRequest) -> None:
    """Raise UsageError unless the SQL user can read the live accounts."""
    with RestoreSession(request.sql, _SETTINGS) as sql:
        _read_live(sql)


def restore_accounts(request: AccountsRequest, *, dry_run: bool) -> list[RestoredAccount]:
    """Create or reset the accounts, and return their outcomes. A rejected one stops no other.

    Raise SqlError if the cluster fails.
    """
    with RestoreSession(request.sql, _SETTINGS) as sql, sql_phase("restoring accounts"):
        run = _AccountRestore(request, sql)
        if not dry_run:
            run.apply()
        return list(run.outcomes.values())


def _read_live(sql: RestoreSession) -> dict[AccountName, Account]:
    def rows(table: str) -> Iterator[Row]:
        names = [str(each[0]).lower() for each in sql.rows(f"SHOW COLUMNS FROM mysql.{table}")]
        columns = ", ".join(f"CAST({quoted(each)} AS BINARY)" for each in names)
        for row in sql.rows(f"SELECT {columns} FROM mysql.{table}"):
            values = (each.encode() if isinstance(each, str) else each for each in row)
            yield dict(zip(names, values, strict=True))

    try:
        return accounts_in({each: list(rows(each)) for each in TABLES})
    except StatementRejectedError as e:
        raise UsageError(
            f"--accounts: cannot read the cluster's accounts: {e}; specify a --tidb-user with all "
            "privileges and GRANT OPTION"
        ) from None


def _admits(account: AccountName, client: AccountName) -> bool:
    """Return whether TiDB may choose an account for a client's login. A netmask is not checked."""
    is_loopback = client.host == "::1" or client.host.startswith("127.")
    hosts = [client.host, *["localhost"] * is_loopback]
    is_near = "/" in account.host or any(is_like(account.host, each) for each in hosts)
    return account.user == client.user and is_near


class _AccountRestore:
    """Decides what to do with each account, and then does it."""

    def __init__(self, request: AccountsRequest, sql: RestoreSession) -> None:
        self._request, self._sql, self._live = request, sql, _read_live(sql)
        ((login, client, lifetime),) = sql.rows(
            "SELECT CURRENT_USER(), USER(), @@GLOBAL.default_password_lifetime"
        )
        user, _, host = str(login).rpartition("@")
        self._client = AccountName(user, str(client).rpartition("@")[2])
        self._own = with_roles([AccountName(user, host.lower())], self._live)
        self._always_ages, self._needs_reload = int(lifetime) > 0, False
        self._wanted = {e.name: renamed(e, request.renames) for e in request.selection.accounts}
        others = (each for name, each in self._wanted.items() if name not in self._own)
        self._roles = with_roles((role for each in others for role in each.roles), self._wanted)
        self.outcomes = {name: self._plan(each) for name, each in self._wanted.items()}

    def _plan(self, account: Account) -> RestoredAccount:
        name, selection = account.name, self._request.selection
        live, is_named = self._live.get(name), selection.patterns.names(name)
        if live is None and not is_named and _admits(name, self._client):
            problem = "it could take over the restore's own login; to create it, name it"
            notice = routine(str(account_notice(name, problem)))
            return RestoredAccount(name, Status.SKIPPED, notices=[notice])
        if live is None or live.login.attributes == UNFINISHED:
            return RestoredAccount(name, Status.CREATED)
        if not (found := differences(account, live)):
            return RestoredAccount(name, Status.EQUAL)
        is_expected = needs_replace = False
        if name in self._own:
            why = "the restore is logged in with it; to reset it, use another --tidb-user"
            is_expected = not is_named and selection.patterns.takes(name)
        elif name.user == "root" and not is_named:
            why, is_expected = "--replace resets root only if --accounts names it", True
        elif not selection.patterns.takes(name):
            why = "it is only a role of a selected account; to reset it, name it with --replace"
            needs_replace = True
        elif not self._request.replaces:
            why, needs_replace = "it exists; to reset it, add --replace", True
        elif selection.is_damaged or account.doubt:
            why = "the backup may lack parts of it; to take what the backup has, drop it first"
        else:
            return RestoredAccount(name, Status.RESET)
        notice = account_notice(name, f"it differs in {', '.join(found)}, but is kept: {why}")
        # The accounts that have it as a role would get other privileges than they had.
        is_inherited = name in self._roles and not {"privileges", "roles"}.isdisjoint(found)
        notice = routine(str(notice)) if is_expected and not is_inherited else notice
        return RestoredAccount(name, Status.KEPT, found, [notice], needs_replace)

    def apply(self) -> None:
        """Change the accounts. All are created first, because roles can be granted in a cycle."""
        changed = [e for e in self.outcomes.values() if e.status in (Status.CREATED, Status.RESET)]
        for each in changed:
            if each.name not in self._live:
                step, account = statements.placeholder(each.name)
                if self._run(each, step):
                    self._live[each.name] = account
        for each in changed:
            if each.name in self._live:
                self._change(each, self._wanted[each.name], self._live[each.name])
        if changed:
            self._reload(changed[-1])
            self._compare(changed)

    def _change(self, outcome: RestoredAccount, account: Account, live: Account) -> None:
        login = statements.login_steps(account, live, always_ages=self._always_ages)
        groups = needed_groups([account], self._request.selection.groups)
        group = statements.group_steps(account, live, groups)
        privileges = statements.privilege_steps(account, live)
        if outcome.status is Status.RESET:
            # The UPDATE changes nothing yet, but shows that the account would not stay locked.
            if login[1:] and not (self._run(outcome, login[1]) and self._reload(outcome)):
                return
            if login and not self._run(outcome, login[0]):
                return
            for each in group:
                self._run(outcome, each)
            if all(self._run(outcome, each) for each in login[1:]):
                for each in privileges:
                    self._run(outcome, each)
            self._reload(outcome)
            return
        for each in (*privileges, *group):
            self._run(outcome, each)
        if self._run(outcome, login[0]):
            for each in login[1:]:
                self._run(outcome, each)
        elif live.login == statements.placeholder(live.name)[1].login:
            self._run(outcome, Step("DROP USER", f"DROP USER {live.name}"))

    def _run(self, outcome: RestoredAccount, step: Step) -> bool:
        """Run a step, or record why TiDB has rejected it and return False."""
        try:
            try:
                self._execute(step.sql, step)
            except StatementRejectedError as e:
                if e.code not in step.errors:
                    raise
                for each in step.fallback:
                    self._execute(each, step)
        except StatementRejectedError as e:
            outcome.notices.append(account_notice(outcome.name, f"{step.what} has failed: {e}"))
            return False
        return True

    def _execute(self, statement: str, step: Step) -> None:
        try:
            self._sql.rows(statement)
        except SqlError as e:
            if not step.is_secret or e.code in statements.SHOWN_ERRORS:
                raise
            kind = StatementRejectedError if isinstance(e, StatementRejectedError) else SqlError
            message = f"{self._sql.server}: error {e.code}, whose text may quote a password's hash"
            raise kind(message, e.code) from None
        self._needs_reload |= statement.startswith(_DIRECT_CHANGES)

    def _reload(self, outcome: RestoredAccount) -> bool:
        is_needed, self._needs_reload = self._needs_reload, False
        return not is_needed or self._run(outcome, Step(statements.RELOAD, statements.RELOAD))

    def _compare(self, changed: list[RestoredAccount]) -> None:
        live = _read_live(self._sql)
        for each in changed:
            if each.name not in live:
                each.notices.append(account_notice(each.name, "it was not created"))
            elif found := differences(self._wanted[each.name], live[each.name]):
                problem = f"it differs from the backup in {', '.join(found)}"
                each.notices.append(account_notice(each.name, problem))
                each.differences = found
                self._lock_if_unprotected(each, live[each.name])
            if each.notices:
                each.status = Status.FAILED

    def _lock_if_unprotected(self, outcome: RestoredAccount, found: Account) -> None:
        """Lock an account whose protection is not the backup's, unless the restore has kept it."""
        known = self._wanted[found.name], self._live.get(found.name, found)
        if found.login.is_locked or any(
            PROTECTION.keys().isdisjoint(differences(found, each)) for each in known
        ):
            return
        if self._run(outcome, statements.lock_step(found)):
            problem = "it was locked, because its protection differs; correct that, then unlock it"
            outcome.notices.append(account_notice(found.name, problem))
