"""A store is asked to flush only where that can do no harm."""

from types import SimpleNamespace

import pytest

from bkctl.clients.flush import flush_store, turn_to_flush
from bkctl.clients.pd import StoreInfo
from bkctl.errors import CancelledError, ClusterError
from bkctl.store.datadir.owner import Owner

FAMILIES = ["default", "write", "lock", "raft"]


def flush(sent, version="8.5.1", files=3, limit=20, throttle=0, has_levels=True, has_room=True):
    metrics = f"\ntikv_scheduler_throttle_flow {throttle}\n" + "".join(
        f'tikv_engine_num_files_at_level{{cf="{each}",db="kv",level="0"}} {files}\n'
        for each in FAMILIES
    )

    def method(name, **_):
        if name.endswith("/Compact"):
            return lambda request, timeout: sent.append(request)
        return lambda request, timeout: SimpleNamespace(prometheus=metrics)

    pd = SimpleNamespace(channel_to=lambda _: SimpleNamespace(unary_unary=method))
    store = StoreInfo(1, "", "", "", version, is_up=True, is_tiflash=False)
    flush_store(pd, store, Owner(1, "kv1", limit, has_levels, has_room), lambda: False)


def test_each_family_is_flushed_with_a_range_that_has_no_keys():
    flush(sent := [])
    assert [(e.cf, e.from_key, e.to_key) for e in sent] == [(e, b"", b"\0") for e in FAMILIES]


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        ({"version": "9.0.0"}, "how TiKV 9.0.0 flushes"),
        ({"files": 10}, "is close to a write stall"),
        ({"files": "NaN"}, "unknown"),
        ({"limit": 0}, "unknown"),
        ({"throttle": 1000}, "throttling"),
        ({"has_levels": False}, "level compaction"),
        ({"has_room": False}, "nearly full"),
    ],
)
def test_no_request_is_sent_at_a_risk(state, reason):
    sent = []
    with pytest.raises(ClusterError, match=reason):
        flush(sent, **state)
    assert not sent


def test_only_the_stores_of_one_host_take_turns(tmp_path):
    def turn(host):
        return turn_to_flush(f"{tmp_path}/{host}", lambda: True)

    with turn("kv1"), turn("kv2"), pytest.raises(CancelledError), turn("kv1"):
        pass
