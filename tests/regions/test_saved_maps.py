"""Tests parsing Region maps as users save them: with surrounding text, or in other formats."""

from __future__ import annotations

import json

import pytest

from bkctl.errors import RegionMapError
from bkctl.regions import pd
from bkctl.regions.region import Peer, Region, RegionEpoch

REGIONS = [
    Region(2, b"", b"t\x80", RegionEpoch(1, 5), (Peer(3, 1),), Peer(3, 1)),
    Region(7, b"t\x80", b"", RegionEpoch(1, 6), (Peer(8, 1),), Peer(8, 1)),
]
MAP = pd.dump(REGIONS)
EACH = [json.loads(MAP)["regions"][number] for number in range(2)]
LOG = '[2026/12/20 10:00:00.123 +08:00] [INFO] [client.go:12] ["{not json}"]'


def told_by_tikv(region):
    """Convert a Region from PD's JSON format to that of `tikv-ctl raft region`."""
    local = {**region, "region_epoch": region["epoch"]}
    del local["epoch"], local["leader"]
    return {"region_id": region["id"], "region_local_state": {"region": local}}


@pytest.mark.parametrize(
    "text",
    [
        f"» region\n{MAP}»\n",
        f"» {MAP}",
        f"Starting component `ctl`: /home/tidb/.tiup/components/ctl/pd-ctl region\n{MAP}",
        f"{LOG}\n{LOG}\n{MAP}\n{LOG}\n",
        f"{MAP}\nSuccess!\n",
        f"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n\r\n{MAP}",
        MAP.replace("\n", "\r\n"),
        "\ufeff" + MAP,
        json.dumps(json.loads(MAP), indent=2),
        "\n".join(map(json.dumps, EACH)) + "\n",
        "\n".join(json.dumps(each, indent=1) for each in EACH),
        json.dumps(EACH),
        json.dumps({"regions": [{**each, "id": str(each["id"])} for each in EACH]}),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_saved_map_variant_is_read_like_a_clean_map(text, encoding, tmp_path):
    path = tmp_path / "regions.json"
    path.write_bytes(text.encode(encoding))
    assert pd.load(path) == REGIONS


def test_one_region_is_a_map_of_one():
    assert pd.parse(json.dumps(EACH[0]), "map") == REGIONS[:1]


def test_tikv_ctl_output_gives_the_same_regions_without_leaders():
    infos = {str(each["id"]): told_by_tikv(each) for each in EACH}
    found = pd.parse(json.dumps({"region_infos": infos}), "map")
    assert [(each.id, each.start_key, each.epoch, each.leader) for each in found] == [
        (each.id, each.start_key, each.epoch, None) for each in REGIONS
    ]


@pytest.mark.parametrize("text", [f"{MAP}{MAP}", f"{MAP}]", f"{MAP}\n,", MAP[:-4], "»\n", LOG, ""])
def test_truncated_or_concatenated_maps_are_rejected(text):
    with pytest.raises(RegionMapError):
        pd.parse(text, "map")
