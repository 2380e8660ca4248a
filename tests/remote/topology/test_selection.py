"""Test which instances of a topology are read."""

from __future__ import annotations

import pytest

from bkctl.clients.pd_http import store_states
from bkctl.commands.options.source.tls import TlsOptions
from bkctl.commands.options.source.topology import TopologyOptions
from bkctl.errors import UsageError

TOPOLOGY = """\
pd_servers: [{host: 127.0.0.1}]
tikv_servers:
  - {host: a, data_dir: /1}
  - {host: a, data_dir: /2, port: 2}
  - {host: B, data_dir: /3, manage_host: admin}
  - {host: "fd00::1", data_dir: /4}
  - {host: old, data_dir: /5, offline: true, advertise_addr: "outside:1"}
"""


@pytest.fixture
def pd_stores(monkeypatch):
    stores = []
    monkeypatch.setattr(
        store_states, "ask_pd", lambda urls, path, read, tls: read({"stores": stores})
    )
    return stores


def selected(tmp_path, *excluded):
    (tmp_path / "topology.yaml").write_text(TOPOLOGY)
    options = TopologyOptions(topology=str(tmp_path / "topology.yaml"), exclude_host=list(excluded))
    cluster = options.cluster(None, None, None, TlsOptions())
    assert all(host.instances for host in cluster.topology.hosts)
    return "".join(path.name for path in cluster.paths)


@pytest.mark.parametrize(
    ("excluded", "expected"),
    [
        ([], "1234"),
        (["a"], "34"),
        (["a:2"], "134"),
        (["b", "old"], "124"),
        (["admin, fd00::1"], "12"),
        (["[fd00::1]:20160"], "123"),
    ],
)
def test_offline_and_excluded_instances_are_skipped(tmp_path, pd_stores, excluded, expected):
    assert selected(tmp_path, *excluded) == expected


@pytest.mark.parametrize(
    ("excluded", "message"),
    [("c", "no such TiKV host.* a:20160, a:2, "), ("a:3", "no such"), ("a,b,fd00::1", "no store")],
)
def test_a_wrong_exclusion_is_refused(tmp_path, pd_stores, excluded, message):
    with pytest.raises(UsageError, match=message):
        selected(tmp_path, excluded)


@pytest.mark.parametrize(
    ("state", "regions", "expected"),
    [("Offline", 7, "12345"), ("Offline", 0, "1234"), ("Tombstone", 7, "1234")],
)
def test_a_scaled_in_store_is_read_while_it_has_replicas(
    tmp_path, pd_stores, state, regions, expected
):
    store = {"id": 5, "address": "outside:1", "state_name": state}
    pd_stores.append({"store": store, "status": {"region_count": regions}})
    assert selected(tmp_path) == expected
    assert selected(tmp_path, "old") == "1234"
