"""Test that a clone is kept out of its original's repository, and that a successor is not."""

from __future__ import annotations

import os
import shutil
import sys
import time
from pathlib import Path
from subprocess import PIPE, Popen

import pytest

from bkctl.codec.tso import compose
from examples.tikv_store import CLUSTER_ID, TikvStore
from tests.support.console import bkctl

pytestmark = pytest.mark.usefixtures("one_process")


class Site:
    """Stores that record their own name each night, and back up to one repository."""

    def __init__(self, root: Path) -> None:
        self.root, self.at = root, ("--storage", root / "repo")
        self.time = time.time() - 30 * 86400
        self.ids: dict[str, int] = {}
        self.create("prod", CLUSTER_ID)
        assert self.night("prod") == (0, "")

    def create(self, name: str, cluster_id: int) -> None:
        self.ids[name] = cluster_id
        with TikvStore(self.root / name, cluster_id=cluster_id) as store:
            store.set_regions([(2, b"", b"", 3)])

    def copy(self, name: str, source: str = "prod") -> None:
        self.ids[name] = self.ids[source]
        shutil.copytree(self.root / source, self.root / name)

    def write(self, store: TikvStore, count: int = 1) -> None:
        self.time += 86400
        # The last commit shows that the cluster has outlived the backup's end.
        for key, seconds in [*((b"owner", n - 99) for n in range(count)), (b"later", 3600)]:
            ts = compose(int((self.time + seconds) * 1000))
            store.must_prewrite_put(key, store.path.name.encode(), key, ts)
            store.must_commit(key, ts, ts + 1)

    def night(self, name: str, count: int = 1) -> tuple[int, str]:
        with TikvStore(self.root / name, cluster_id=self.ids[name]) as store:
            self.write(store, count)
        return self.back_up(name)

    def back_up(self, name: str) -> tuple[int, str]:
        when = "--end-ts", compose(int(self.time * 1000)), "--gc-safe-point", 1
        line = "backup", "--db", self.root / name, *self.at, "--incremental", "--warnings-only"
        done = bkctl(*line, *when)
        return done.code, done.stderr

    def owner(self) -> str:
        pairs = bkctl("scan", *self.at, "--json").document["pairs"]
        return bytes.fromhex(pairs[-1]["value"]).decode()

    def status(self) -> tuple[int, str]:
        done = bkctl("status", *self.at, "--json")
        return done.code, done.document["status"]


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


@pytest.mark.thorough
@pytest.mark.parametrize("writes", [1, 50])
@pytest.mark.parametrize("is_first", [False, True])
def test_clone_of_the_disks_is_refused(site: Site, is_first: bool, writes: int) -> None:
    site.copy("clone")
    assert is_first or site.night("prod") == (0, "")
    site.night("clone", writes)
    for _ in range(2):
        assert site.night("prod") == (0, "")
        code, message = site.night("clone", writes)
        assert (code, "Specify another --storage" in message) == (2, True)
        assert (site.owner(), site.status()) == ("prod", (0, "ok"))
        assert bkctl("prune", *site.at, "--keep-last", 1).code == 0


def test_running_clone_is_refused_at_once(site: Site) -> None:
    site.copy("clone")
    run = (
        "import sys, pathlib, examples.tikv_store as m; s = m.TikvStore(pathlib.Path(sys.argv[1]))"
    )
    words = sys.executable, "-uc", f"{run}; print(); sys.stdin.read()", site.root / "clone"
    with Popen(words, stdin=PIPE, stdout=PIPE, cwd=Path(__file__).parents[3]) as clone:
        assert clone.stdout is not None
        assert clone.stdout.readline()
        os.utime(site.root / "clone" / "CURRENT", (site.time, site.time))
        site.night("prod")
        site.night("prod")
        site.time += 60
        assert site.back_up("clone")[0] == 2
    assert site.owner() == "prod"


@pytest.mark.thorough
@pytest.mark.parametrize("step", [-1, 1])
def test_restored_copy_is_refused(site: Site, step: int) -> None:
    site.create("copy", CLUSTER_ID + step)
    site.night("copy")
    assert site.night("prod") == (0, "")
    assert site.status() == (5, "ambiguous")
    assert bkctl("prune", *site.at, "--keep-last", 1).code == 0
    for _ in range(2):
        assert site.night("copy")[0] == 2
        assert (site.owner(), site.status()) == ("prod", (0, "ok"))
        assert site.night("prod") == (0, "")
    assert bkctl("copy", site.root / "repo", site.root / "offsite").code == 0
    assert bkctl("status", "--storage", site.root / "offsite").code == 0


@pytest.mark.parametrize("has_same_id", [False, True])
def test_successor_goes_on_although_the_old_disks_are_backed_up(
    site: Site, has_same_id: bool
) -> None:
    if has_same_id:
        site.copy("new")
    else:
        site.create("new", CLUSTER_ID + 1)
    assert site.night("new") == (0, "")
    site.time = time.time() - 3 * 86400
    for file in (site.root / "prod").iterdir():
        os.utime(file, (site.time - 27 * 86400,) * 2)
    site.back_up("prod")
    assert [site.night("new")[0] for _ in range(2)] == [0, 0]


@pytest.mark.thorough
@pytest.mark.parametrize("has_same_id", [False, True])
def test_established_successor_survives_the_return_of_the_original(
    site: Site, has_same_id: bool
) -> None:
    if has_same_id:
        site.copy("new")
    else:
        site.create("new", CLUSTER_ID + 1)
    assert [site.night("new") for _ in range(3)] == [(0, "")] * 3
    assert [site.night(name)[0] for name in ("prod", "new", "prod", "new")] == [0] * 4


def test_stores_can_be_read_elsewhere_and_move_back_and_forth(site: Site) -> None:
    for _ in range(2):
        site.copy("mounted")
        shutil.rmtree(site.root / "prod")
        assert site.night("mounted") == (0, "")
        (site.root / "mounted").rename(site.root / "prod")
        assert site.night("prod") == site.night("prod") == (0, "")


def test_restore_from_a_disk_snapshot_is_no_clone(site: Site) -> None:
    site.copy("restored")
    site.night("prod", 20)
    assert site.night("restored")[0] == 0
    assert (site.night("restored"), site.owner()) == ((0, ""), "restored")


def returned_once(site: Site, has_same_id: bool) -> None:
    """Let a successor take two backups, and then the original one more."""
    assert site.night("prod") == (0, "")
    if has_same_id:
        site.copy("new")
    else:
        site.create("new", CLUSTER_ID + 1)
    assert [site.night(name)[0] for name in ("new", "new", "prod")] == [0] * 3
    assert [site.night("new")[0] for _ in range(2)] == [2, 2]


@pytest.mark.thorough
@pytest.mark.parametrize("has_same_id", [False, True])
def test_marker_lapses_when_the_original_misses_its_runs(site: Site, has_same_id: bool) -> None:
    returned_once(site, has_same_id)
    latest = bkctl("scan", *site.at)
    assert (latest.code, "such as a clone or a successor" in latest.stderr) == (8, True)
    code, message = site.night("new")
    assert (code, "these stores take over" in message) == (0, True)
    for _ in range(2):
        assert (site.night("new"), site.owner(), site.status()) == ((0, ""), "new", (0, "ok"))
    assert bkctl("scan", *site.at).code == 0
    assert bkctl("prune", *site.at, "--keep-last", 1).code == 0
    assert (site.night("new"), site.owner()) == ((0, ""), "new")


@pytest.mark.thorough
@pytest.mark.parametrize("has_same_id", [False, True])
@pytest.mark.parametrize(("nights", "code"), [(1, 2), (3, 0)])
def test_original_is_never_refused(site: Site, has_same_id: bool, nights: int, code: int) -> None:
    returned_once(site, has_same_id)
    assert [site.night(name)[0] for name in ["new"] * nights + ["prod"]] == [0] * (nights + 1)
    assert site.night("new")[0] == code


def test_weekly_original_keeps_its_repository(site: Site) -> None:
    site.create("copy", CLUSTER_ID + 1)
    site.time += 6 * 86400
    assert [site.night(name)[0] for name in ("prod", "copy")] == [0, 0]
    site.time += 5 * 86400
    assert site.night("prod")[0] == 0
    site.time += 5 * 86400
    assert (site.night("copy")[0], site.owner()) == (2, "prod")


def test_weekly_original_with_several_backups_a_night_keeps_its_repository(site: Site) -> None:
    site.create("copy", CLUSTER_ID + 1)
    for names in ("prod", "copy"), ("prod",):
        site.time += (7 - len(names)) * 86400
        assert site.night("prod")[0] == 0
        for name in names:
            site.time += 60
            assert site.back_up(name)[0] == 0
    site.time += 4 * 86400
    assert (site.night("copy")[0], site.owner()) == (2, "prod")


def test_original_that_pauses_on_weekends_keeps_its_repository(site: Site) -> None:
    site.create("copy", CLUSTER_ID + 1)
    site.time += 86400
    assert [site.night(name)[0] for name in ["copy"] + ["prod"] * 5] == [0] * 6
    site.time += 1.75 * 86400
    assert (site.night("copy")[0], site.owner()) == (2, "prod")


def test_copy_keeps_the_backups_of_a_replaced_original(site: Site) -> None:
    returned_once(site, has_same_id=False)
    site.time += 2 * 86400
    assert site.night("new")[0] == 0
    offsite = site.root / "offsite"
    assert bkctl("copy", site.root / "repo", offsite).code == 0
    names = [{e.parent.name for e in own.glob("*/backupmeta")} for own in (site.at[1], offsite)]
    site.at = "--storage", offsite
    assert (names[1], site.owner()) == (names[0], "new")
