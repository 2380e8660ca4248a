"""Generates CREATE PLACEMENT POLICY statements, in comments that only TiDB executes.

Source: PlacementSettings in TiDB's meta/model package.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from bkctl.errors import CorruptionError
from bkctl.export.model.tables import ExportedTable
from bkctl.tidb.settings.placement_policies import PlacementPolicy


def policies_of(tables: Iterable[ExportedTable]) -> frozenset[str]:
    """Return the lower-case names of the placement policies that the tables or partitions use."""
    found = [table.model.policy for table in tables]
    found += [part.policy for table in tables for part in table.model.partitions]
    return frozenset(each.name.folded for each in found if each is not None)


def create_policies(policies: Iterable[bytes], names: frozenset[str]) -> Iterator[tuple[str, str]]:
    """Yield the name and CREATE PLACEMENT POLICY statement of each selected policy.

    `policies` has the JSON definitions (TiDB's PolicyInfo) of all policies, and `names` has the
    lower-case names of those to select. Raise CorruptionError for an invalid definition.
    """
    for encoded in policies:
        try:
            policy = msgspec.json.decode(encoded, type=PlacementPolicy)
        except msgspec.MsgspecError as e:
            raise CorruptionError(
                "cannot read a placement policy: its stored definition is not a valid PolicyInfo "
                f"({e})"
            ) from None
        if policy.name.folded in names:
            yield policy.name.text, policy.create_statement()
