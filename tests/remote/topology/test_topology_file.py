"""Test reading TiUP's topology file and meta.yaml."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.errors import UsageError
from bkctl.remote.topology.topology_file import read_topology

TOPOLOGY = """\
global:
  user: "tidb"
  ssh_port: 2222
  deploy_dir: "/tidb-deploy"
  data_dir: "/tidb-data"
pd_servers:
  - host: 10.0.1.4
  - {host: "fd00::5", client_port: 12379}
tikv_servers:
  - host: 10.0.1.1
  - host: 10.0.1.1
    port: 20161
    data_dir: /disk2/it's $(here)
  - host: 10.0.1.2
    manage_host: admin-2
    ssh_port: 22
"""


def read(tmp_path, text, encoding="utf-8"):
    path = tmp_path / "topology.yaml"
    path.write_bytes(text.encode(encoding))
    return read_topology(str(path))


@pytest.mark.parametrize(
    ("newline", "encoding"), [("\n", "utf-8"), ("\r\n", "utf-8-sig"), ("\r\n", "utf-16")]
)
def test_instances_are_grouped_by_host(tmp_path, newline, encoding):
    topology = read(tmp_path, TOPOLOGY.replace("\n", newline), encoding)
    assert (topology.user, topology.pd) == ("tidb", "10.0.1.4:2379,[fd00::5]:12379")
    assert [
        (str(host), [(each.address, str(each.data_dir)) for each in host.instances])
        for host in topology.hosts
    ] == [
        (
            "10.0.1.1:2222",
            [
                ("10.0.1.1:20160", "/tidb-data/tikv-20160"),
                ("10.0.1.1:20161", "/disk2/it's $(here)"),
            ],
        ),
        ("admin-2", [("10.0.1.2:20160", "/tidb-data/tikv-20160")]),
    ]


@pytest.mark.parametrize(
    ("defaults", "instance", "expected"),
    [
        ("", "", "/home/tidb/deploy/tikv-20160/data"),
        ("user: no", "", "/home/no/deploy/tikv-20160/data"),
        ("deploy_dir: /d", "", "/d/tikv-20160/data"),
        ("deploy_dir: /d, data_dir: rel", "", "/d/tikv-20160/rel"),
        ("data_dir: /all", ", data_dir: own", "/home/tidb/deploy/tikv-20160/own"),
        ("deploy_dir: /d", ", deploy_dir: own", "/home/tidb/own/data"),
        ("deploy_dir: /d", ", data_dir: 'one , /two'", "/d/tikv-20160/one"),
        ("data_dir: /all/", ", port: 1", "/all/tikv-1"),
    ],
)
def test_default_directories_follow_tiup(tmp_path, defaults, instance, expected):
    topology = read(tmp_path, f"global: {{{defaults}}}\ntikv_servers: [{{host: a{instance}}}]")
    assert topology.hosts[0].instances[0].data_dir == Path(expected)


def test_merge_keys_are_applied(tmp_path):
    text = "tikv_servers:\n- &first {host: a, data_dir: /x}\n- {<<: *first, host: b}\n"
    assert [host.instances[0].data_dir for host in read(tmp_path, text).hosts] == [Path("/x")] * 2


def test_own_keys_and_earlier_merged_mappings_win(tmp_path):
    text = (
        "x: [&a {port: 1, host: a}, &b {port: 2, data_dir: /b}]\n"
        "tikv_servers: [{host: c, <<: [*a, *b]}]"
    )
    (instance,) = read(tmp_path, text).hosts[0].instances
    assert (instance.address, instance.data_dir) == ("c:1", Path("/b"))


def test_null_sections_and_document_markers_are_ignored(tmp_path):
    text = "---\nglobal: ~\npd_servers: null\ntikv_servers: [{host: a, port: NULL}]\n---\n"
    assert read(tmp_path, text).hosts[0].instances[0].address == "a:20160"


@pytest.mark.parametrize(("uses_tls", "pd"), [("true", "a:2379"), ("false", "admin:2379")])
def test_with_tls_pd_is_reached_by_the_name_in_its_certificate(tmp_path, uses_tls, pd):
    text = (
        f"global: {{enable_tls: {uses_tls}}}\n"
        "pd_servers: [{host: a, manage_host: admin}]\ntikv_servers: [{host: b}]"
    )
    assert read(tmp_path, text).pd == pd


def test_each_port_has_an_alternative_on_the_manage_host(tmp_path):
    text = """
pd_servers:
  - {host: a, manage_host: admin-a}
  - {host: b, advertise_client_addr: "https://nat:1"}
  - {host: c}
tikv_servers:
  - {host: "fd00::1", manage_host: admin-d, port: 1, status_port: 2}
  - {host: e, manage_host: gateway, ssh_port: 2201}
  - {host: f, manage_host: gateway, ssh_port: 2202}
"""
    assert dict(read(tmp_path, text).alternatives) == {
        "a:2379": "admin-a:2379",
        "nat:1": "b:2379",
        "[fd00::1]:1": "admin-d:1",
        "[fd00::1]:2": "admin-d:2",
    }


def test_a_cluster_name_selects_its_meta_yaml_and_key(tmp_path, monkeypatch):
    folder = tmp_path / "storage" / "cluster" / "clusters" / "prod"
    (folder / "ssh").mkdir(parents=True)
    (folder / "ssh" / "id_rsa").touch()
    (folder / "meta.yaml").write_text(
        "user: dba\ntopology:\n  global: {enable_tls: true}\n  tikv_servers: [{host: a}]\n"
    )
    monkeypatch.setenv("TIUP_HOME", str(tmp_path))
    topology = read_topology("prod")
    assert (topology.user, topology.uses_tls, topology.pd) == ("dba", True, None)
    assert topology.tiup_file("ssh/id_rsa") == folder / "ssh" / "id_rsa"
    assert topology.tiup_file("tls/ca.crt") is None
    with pytest.raises(UsageError, match="TiUP has no cluster of that name"):
        read_topology("test")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "must be a YAML mapping"),
        ("a:\n\tb: 1", "not valid YAML"),
        ("pd_servers: [{host: a}]", "lists no TiKV instances"),
        ("tikv_servers: {host: a}", "must be a list"),
        ("tikv_servers: [a]", r"tikv_servers\[0\] must be a YAML mapping"),
        ("tikv_servers: [{port: 1}]", "not a host name"),
        ("tikv_servers: [{host: '-oProxyCommand=x'}]", "not a host name"),
        ("tikv_servers: [{host: 'a;b'}]", "not a host name"),
        ("tikv_servers: [{host: a, port: 70000}]", "not a port"),
        ("tikv_servers: [{host: a, data_dir: [x]}]", "one line of text"),
        ("tikv_servers: [{host: a}, {host: a}]", "same data directory"),
        ("tikv_servers: [{host: 'a:20160'}]", "without a port"),
        ("tikv_servers: [{host: a..b}]", "not a host name"),
        ("tikv_servers: [{host: a, offline: ture}]", "offline must be true or false"),
        ("tikv_servers: [{host: a}]\ntikv_servers: [{host: b}]", "line 2: .*'tikv_servers' is rep"),
        ("tikv_servers:\n- host: a\n  'host': b", "line 3: the key 'host' is repeated"),
        ("tikv_servers: [{host: a}]\n---\ntikv_servers: [{host: b}]", "second document"),
        ("tikv_servers: [{host: a, <<: b}]", "must refer to a mapping"),
        ("tikv_servers: &a [*a]", "alias refers to no value"),
        ("[a]: b", "key must be text"),
        (r'a: "\UFFFFFFFF"', "not valid YAML"),
        (r'a: "\U00110000"', "not valid YAML"),
        pytest.param(
            "a0: &a0 {x: y}\n"
            + "".join(f"a{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(40)),
            "once aliases are expanded",
            id="doubling merges",
        ),
        pytest.param(
            f"a: &a {{{', '.join(f'k{n}: v' for n in range(500))}}}\n"
            f"tikv_servers: [{'{<<: *a}, ' * 500}]",
            "once aliases are expanded",
            id="wide merges",
        ),
        pytest.param("[" * 33 + "a" + "]" * 33, "32 levels of nesting", id="deep"),
        pytest.param("[" * 5000, "nesting", id="very deep"),
    ],
)
def test_an_invalid_file_is_refused_with_the_cause(tmp_path, text, message):
    with pytest.raises(UsageError, match=message):
        read(tmp_path, text)


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize(
    "text",
    [
        "tikv_servers:\t\n- host: a\t\n  data_dir: /d\t# disk 1\n",
        "tikv_servers:\t# all\n- host:\ta\n  data_dir\t:\t'/d'\t\n",
        "tikv_servers: [\n\t{host: a,\tdata_dir: /d}\t]\n",
        "# stores\n\t# of rack 1\n\t\ntikv_servers:\n- host: a\n  \t\n  data_dir: /d\n# end\n\t",
        "note: |\t\n  a\n  \t# b\n  \tc\ntikv_servers: [{host: a, data_dir: /d}]\n",
    ],
)
def test_tabs_are_accepted_where_tiup_accepts_them(tmp_path, text, newline):
    expected = read(tmp_path, "tikv_servers: [{host: a, data_dir: /d}]")
    assert read(tmp_path, text.replace("\n", newline)).hosts == expected.hosts
