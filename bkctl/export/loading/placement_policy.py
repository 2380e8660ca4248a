"""CREATE PLACEMENT POLICY as TiDB shows it, in a comment of its own: no other server has them.

Source: PlacementSettings in TiDB's meta/model package.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec
from msgspec import Struct

from bkctl.errors import CorruptionError
from bkctl.export.model.tables import ExportedTable
from bkctl.tidb.schema.ddl import quoted, text_of
from bkctl.tidb.schema.table_info import Name
from bkctl.tidb.tablecodec import hash_range

POLICIES = hash_range(b"Policies")
"""The raw user keys that have them."""


class _Policy(Struct, frozen=True):
    """A PolicyInfo; what is not set is empty, or 0."""

    name: Name
    primary_region: str = ""
    regions: str = ""
    schedule: str = ""
    constraints: str = ""
    leader_constraints: str = ""
    voters: int = 0
    voter_constraints: str = ""
    followers: int = 0
    follower_constraints: str = ""
    learners: int = 0
    learner_constraints: str = ""
    survival_preferences: str = ""


def policies_of(tables: Iterable[ExportedTable]) -> frozenset[str]:
    """The names of the policies that tables, or partitions of them, refer to."""
    found = [table.model.policy for table in tables]
    found += [part.policy for table in tables for part in table.model.partitions]
    return frozenset(each.name.folded for each in found if each is not None)


def create_policies(policies: Iterable[bytes], names: frozenset[str]) -> Iterator[tuple[str, str]]:
    """The names of those policies that are wanted, and the statements that create them.

    Raises CorruptionError for what is no PolicyInfo.
    """
    for encoded in policies:
        try:
            policy = msgspec.json.decode(encoded, type=_Policy)
        except msgspec.MsgspecError as e:
            raise CorruptionError(f"a placement policy is no PolicyInfo ({e})") from None
        if policy.name.folded in names:
            yield policy.name.text, _create(policy)


def _create(policy: _Policy) -> str:
    settings = []
    for name in _Policy.__struct_fields__[1:]:
        value = getattr(policy, name)
        if value:
            shown = text_of(value) if isinstance(value, str) else f"{value}"
            settings.append(f" {name.upper()}={shown}")
    created = f"CREATE PLACEMENT POLICY IF NOT EXISTS {quoted(policy.name.text)}"
    return f"/*T![placement] {created}{''.join(settings)} */"
