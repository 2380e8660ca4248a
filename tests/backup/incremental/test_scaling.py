"""Test that the nightly jobs go on after a cluster has shrunk to one store, or grown from one."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from bkctl.codec.tso import parse_timestamp
from tests.support.console import Outcome, bkctl
from tests.support.recovered_disks import region, write_disk

pytestmark = pytest.mark.usefixtures("one_process")

_HALVES = ((100, b"", b"m", b"a"), (200, b"m", b"", b"x"))


class Site:
    """A cluster of two Regions, whose stores change from night to night."""

    def __init__(self, root: Path) -> None:
        self.root, self.at = root, ("--storage", root / "repo")
        self.nights = 0

    def place(self, *voters: tuple[int, ...]) -> None:
        """Put each Region on the stores of its `voters`, and remove the other stores."""
        self.nights += 1
        shutil.rmtree(self.root / "mnt", ignore_errors=True)
        for store_id in {each for own in voters for each in own}:
            own = [
                (ids, *half) for ids, half in zip(voters, _HALVES, strict=True) if store_id in ids
            ]
            regions = [region(n, 5, self.nights, ids, start=a, end=b) for ids, n, a, b, _ in own]
            write_disk(self.root / "mnt", store_id, regions, {each[-1]: b"v" for each in own})

    def back_up(self, *options: object, stores: str = "tikv*", is_full: bool = False) -> Outcome:
        self.nights += 1
        when = "--end-ts", parse_timestamp(f"-{50 - self.nights}h"), "--gc-safe-point", 1
        line = "backup", "--db", self.root / "mnt" / stores, *self.at, "--json", "--warnings-only"
        return bkctl(*line, *when, *options, *(() if is_full else ("--incremental",)))

    def status(self) -> list[str]:
        """Return the status of each chain, of which only tonight's backup is young enough."""
        done = bkctl("status", *self.at, "--max-age", f"{(50 - self.nights) * 60 + 30}m", "--json")
        return [each["status"] for each in done.document["chains"]]


@pytest.mark.thorough
@pytest.mark.parametrize(
    "layouts",
    [
        pytest.param([(1, 2), (1, 1)], id="scale-in"),
        pytest.param([(1, 1), (1, 2), (2, 2)], id="scale-out, and removal of the first store"),
    ],
)
def test_a_scaled_cluster_starts_a_new_chain(tmp_path: Path, layouts: list) -> None:
    site = Site(tmp_path)
    for earlier, (left, right) in enumerate(layouts):
        site.place((left,), (right,))
        first, second = site.back_up(), site.back_up()
        assert (first.code, first.stderr, second.code, second.stderr) == (0, "", 0, "")
        assert (first.document["start_ts"], second.document["base"]) == (0, first.document["name"])
        assert site.status() == ["ok", *["archived"] * earlier]
        assert bkctl("prune", *site.at, "--keep-last", 1).code == 0
        done = bkctl("scan", *site.at, "--json")
        assert (done.code, [each["key"] for each in done.document["pairs"]]) == (0, ["61", "78"])


def test_every_job_of_a_scaled_cluster_goes_on(tmp_path: Path) -> None:
    site, limited = Site(tmp_path), ("--start-key", "62")
    site.place((1,), (2,))
    assert site.back_up().code == 0
    assert site.back_up(*limited, is_full=True).code == 0
    site.place((1,), (1,))
    assert (site.back_up().code, site.back_up(*limited).code) == (0, 0)
    assert "is limited to" in site.back_up("--start-key", "63").stderr


@pytest.mark.parametrize(
    ("voters", "options"),
    [
        ([(1,), (2,)], ("--allow-gaps",)),
        ([(1,), (2,)], ("--region-map", "none")),
        ([(1, 2, 3), (1, 2, 3)], ("--allow-minority",)),
    ],
)
def test_a_job_that_has_lost_stores_is_refused(
    tmp_path: Path, voters: list, options: tuple
) -> None:
    site = Site(tmp_path)
    site.place(*voters)
    assert site.back_up().code == 0
    done = site.back_up(*options, stores="tikv1")
    assert (done.code, "Check that --db names all stores" in done.stderr) == (2, True)


def test_a_stopped_job_beside_another_is_stale(tmp_path: Path) -> None:
    site = Site(tmp_path)
    for voters in [((1,), (1,)), ((1,), (2,))] * 2:
        site.place(*voters)
        assert site.back_up().code == 0
    assert site.status() == ["ok", "stale"]
