"""Random histories without a cluster: the changes and the undo agree with an independent model."""

from __future__ import annotations

from collections import Counter

import pytest

from bkctl.history.undo import decide
from tests.export import mariadb
from tests.history.random import model
from tests.history.random.rounds import Round
from tests.history.random.simulated import SimulatedDatabase
from tests.history.random.tables import PAYLOADS, tables
from tests.support.soak import rounds

SIMULATED = ("hostile", "cases", "long", "big", "blob", "odd `%s` name", "varbinary")


@pytest.mark.thorough
def test_changes_and_undo_agree_with_the_model(monkeypatch: pytest.MonkeyPatch) -> None:
    """Check 104 histories, or in a soak 1,040."""
    made, counts = tables([each for each in PAYLOADS if each.name in SIMULATED]), Counter[str]()
    with mariadb.running() as server:
        database = SimulatedDatabase(server, made)
        for seed in range(rounds(8, 80)):
            # With a low limit, every row is planned as a hot row is.
            monkeypatch.setattr(decide, "_MOST_ENTRIES", (32, 3)[seed % 3 == 1])
            monkeypatch.setattr(decide, "_RECENT_ENTRIES", (16, 2)[seed % 3 == 1])
            counts += Round(database, made, seed).run()
    assert all(counts[kind] for kind in model.KINDS), counts
    assert counts["plain"] > counts["histories"] / 4, counts
