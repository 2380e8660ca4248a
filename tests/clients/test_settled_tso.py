"""Test that a TSO is returned only when no store can still commit at or before it."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.clients.pd import PdClient
from bkctl.clients.pd_http.store_states import StoreStates, read_store_states
from bkctl.clients.settled_tso import take_settled_tso
from bkctl.codec.tso import IN_FLIGHT
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.placement import CLUSTER_ID


@pytest.mark.parametrize(
    ("state", "waits"), [("running", False), ("Down", False), ("Up", True), ("Disconnected", True)]
)
def test_only_a_silent_store_that_may_lead_is_waited_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, state: str, waits: bool
) -> None:
    with Cluster(tmp_path, stores=2) as cluster:
        monkeypatch.setattr(PdClient, "wait", lambda pd, seconds: cluster.advance(15))
        if state != "running":
            cluster.stop_store(1)
            cluster.state.stores[1].state_name = state
        before, warnings = cluster.now(), list[str]()
        settled = take_settled_tso(cluster.pd_address, None, warnings.append)
        assert settled is not None
        assert settled.cluster_id == CLUSTER_ID
        assert before < settled.ts < before + IN_FLIGHT // 8
        assert (cluster.now() >= settled.ts + IN_FLIGHT) == waits
        assert ["in flight on store 1" in each for each in warnings] == [True] * waits


def test_store_states_ignore_tiflash() -> None:
    tiflash = {"id": 3, "state_name": "Up", "labels": [{"key": "engine", "value": "tiflash"}]}
    stores = [
        {"store": {"id": 1, "state_name": "Disconnected"}, "status": {"leader_count": 2}},
        {"store": {"id": 2, "state_name": "Disconnected"}, "status": {}},
        {"store": tiflash, "status": {}},
    ]
    assert read_store_states({"stores": stores}) == StoreStates(
        frozenset({2}), True, frozenset(), {1: "", 2: ""}, {1: 0, 2: 0}
    )
    assert read_store_states({"stores": []}) == StoreStates(draining=frozenset(), started_at={})
    with pytest.raises(ValueError, match="not a list of stores"):
        read_store_states([])
