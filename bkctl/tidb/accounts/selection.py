"""Select accounts from a source, together with the roles and resource groups that they need."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import NoSuchAccountError
from bkctl.tidb.accounts.model import Account, AccountName, Accounts, account_notice, with_roles
from bkctl.tidb.accounts.patterns import AccountPatterns
from bkctl.tidb.settings.resource_groups import ResourceGroup
from bkctl.user_data import private
from bkctl.verdict.notice import Notice


class Selection(Struct, frozen=True):
    """The `accounts` that `patterns` select and their roles, in the order of their names.

    - `groups`: the definitions of their resource groups, as far as the source has them.
    - `notices`: what the selection lacks.
    - `is_damaged`: rows of the privilege tables are lost or uncertain.
    """

    patterns: AccountPatterns
    accounts: tuple[Account, ...]
    groups: tuple[ResourceGroup, ...] = ()
    notices: tuple[Notice, ...] = ()
    is_damaged: bool = False

    @property
    def names(self) -> tuple[AccountName, ...]:
        """The names of the accounts."""
        return tuple(each.name for each in self.accounts)


def select_accounts(
    accounts: Accounts, groups: Iterable[ResourceGroup], patterns: AccountPatterns
) -> Selection:
    """Select accounts, and lock those with doubtful protection. Raise an error without any."""
    names = with_roles(filter(patterns.takes, accounts), accounts)
    if not names:
        raise NoSuchAccountError(
            f"--accounts {private(' '.join(patterns.texts))}: no account matches at the selected "
            "time. Check the spelling (the wildcards are * and ?), or select another time with --at"
        )
    notices = list(patterns.check_used(accounts))
    chosen = []
    for name in sorted(names):
        account = accounts[name]
        if account.doubt:
            problem = f"it comes back locked, because {account.doubt}; check it, then unlock it"
            notices.append(account_notice(name, problem))
            account = replace(account, login=replace(account.login, is_locked=True))
        for role in sorted(account.roles - names):
            notices.append(account_notice(name, f"the source lacks its role {private(role)}"))
        roles, defaults = account.roles & names, account.default_roles & names
        chosen.append(replace(account, roles=roles, default_roles=defaults))
    return Selection(patterns, tuple(chosen), needed_groups(chosen, groups), tuple(notices))


def needed_groups(
    accounts: Iterable[Account], groups: Iterable[ResourceGroup]
) -> tuple[ResourceGroup, ...]:
    """Return the groups of accounts, after those to which their QUERY_LIMIT switches a query."""
    known = {each.name.folded: each for each in groups if each.name.folded != "default"}
    found, pending = dict[str, ResourceGroup](), sorted({e.resource_group for e in accounts})
    while pending:
        if (name := pending.pop()) in known and name not in found:
            group = found[name] = known[name]
            pending += [group.runaway.switch_group_name.lower()] if group.runaway else []
    return tuple(reversed(found.values()))
