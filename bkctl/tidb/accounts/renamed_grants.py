"""Apply `--rename` to the grants of an account.

A grant on a database has a LIKE pattern. One that spells the old name moves to the new name, whose
`_` and `%` are escaped so that it reaches no other database. One that only matches the old name
stays, because it also stands for other databases, and the new name gets the same privileges.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from msgspec.structs import replace

from bkctl.tidb.accounts.model import Account, Grant
from bkctl.tidb.rewrite.rename_rules import Renames

_PIECE = re.compile(r"\\.|.", re.DOTALL)
_WILDCARDS = {"%": ".*", "_": "."}


def renamed(account: Account, renames: Renames) -> Account:
    """Return the account with its grants on the new names."""
    if not renames.databases and not renames.tables:
        return account
    return replace(account, grants=frozenset(_grants(account, renames)))


def _grants(account: Account, renames: Renames) -> Iterator[Grant]:
    staying = []
    for each in account.grants:
        if each.table:
            database, table = renames.of(each.database, each.table)
            yield each._replace(database=database, table=table)
        elif each.database and (new := _new_name(each.database, renames)):
            yield each._replace(database=_escaped(new))
        else:
            staying.append(each)
    yield from staying
    patterns = sorted({e.database for e in account.grants if e.database and not e.table})
    for old, new in renames.databases.items():
        matching = [each for each in patterns if is_like(each, old)]
        # TiDB uses one matching pattern, and does not add up their privileges.
        is_moved = any(_new_name(each, renames) == new for each in matching)
        if matching and not is_moved and not is_like(matching[0], new):
            own = (e for e in account.grants if e.database == matching[0] and not e.table)
            yield from (each._replace(database=_escaped(new)) for each in own)


def _new_name(pattern: str, renames: Renames) -> str | None:
    """Return the new name of the database that a pattern spells, with or without escapes."""
    return renames.databases.get("".join(each[-1] for each in _PIECE.findall(pattern.lower())))


def is_like(pattern: str, name: str) -> bool:
    """Return whether the pattern of a database or a host in a privilege table matches `name`."""
    pieces = (_WILDCARDS.get(each) or re.escape(each[-1]) for each in _PIECE.findall(pattern))
    return bool(re.fullmatch("".join(pieces), name, re.DOTALL | re.IGNORECASE))


def _escaped(database: str) -> str:
    return re.sub(r"[\\_%]", r"\\\g<0>", database)
