"""Test that Raft log entries with an unknown outcome are corrected by the next backup.

A store is backed up after a power loss. It is then restarted, and the cluster commits or discards
the entries. The backups use Region maps, stores and options as a user would.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from bkctl.codec.memcomparable import encode
from bkctl.codec.varint import encode_uvarint, encode_zigzag
from bkctl.regions import region as regions
from tests.cluster.commands import Region, Write
from tests.support.backup_schedule import at, chain_shows
from tests.support.console import Outcome, bkctl, write_map
from tests.support.crashed_stores import Log, made, region, write
from tests.support.soak import some

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]

OLD, ACKED = {b"old": b"1"}, {b"acked": b"2"}
LATER = {b"later": b"3"}


def map_of(path: Path, *known: Region) -> Path:
    """Write a PD Region map in which store 1 leads the given Regions, and return its path."""
    found = []
    for each in known:
        peers = tuple(regions.Peer(peer.id, peer.store) for peer in each.peers)
        epoch = regions.RegionEpoch(each.conf_ver, each.version)
        found.append(regions.Region(each.id, each.start, each.end, epoch, peers, peers[0]))
    return write_map(path, *found)


@pytest.fixture
def map_file(tmp_path: Path) -> Path:
    return map_of(tmp_path / "pd.json", region())


def night(
    store: Path, repository: Path, map_file: Path | str, minute: float, *given: object
) -> Outcome:
    options = ("--region-map", map_file, "--storage", repository, "--end-ts", at(minute))
    quiet = ("--progress", "none", "--jobs", 1)
    return bkctl("backup", "--db", store, *options, "--incremental", *given, *quiet)


def tended(repository: Path, newest: str, how: str, code: int = 0) -> Path:
    """Run "merge" or "copy" on a chain if `how` says so; return the repository with the result."""
    if how == "merge":
        done = bkctl("merge", newest, "--storage", repository, "--name", "merged")
    elif how == "copy":
        repository, source = repository.with_name("copied"), repository
        done = bkctl("copy", source, repository, newest)
    else:
        return repository
    assert done.code == code, done.stderr
    return repository


FOUND = (
    # How the second night's store is found, whether the cluster kept its last entry, and what is
    # done to the repository before the third night.
    ("above the commit index", 1, 0, "committed", True, "merge"),
    ("never applied, and the log is ignored", 2, 1, "ignore", True, "copy"),
    ("taken for committed, and it was not", 1, 0, "all", False, "merge"),
)
EASY = ("taken for committed, and it was", 1, 0, "all", True, "")


@pytest.mark.parametrize(
    ("why", "committed", "lag", "mode", "stays", "how"), some(*FOUND, soak=(EASY,))
)
def test_next_backup_has_exactly_the_committed_writes(
    tmp_path: Path,
    map_file: Path,
    why: str,
    committed: int,
    lag: int,
    mode: str,
    stays: bool,
    how: str,
) -> None:
    repository = tmp_path / "repo"
    first = [write(b"old", 1, b"1")]
    acked, later = write(b"acked", 3, b"2"), write(b"later", 8, b"3")
    whole = made(tmp_path / "whole", Log(first, 1))
    assert night(whole, repository, map_file, 2, "--name", "one").code == 0
    dead = made(tmp_path / "dead", Log([*first, acked], committed), lag=lag)
    done = night(dead, repository, map_file, 5, "--name", "two", "--raft-log", mode)
    assert done.code == 0, done.stderr
    repository = tended(repository, "two", how)
    log = [*first, acked, later] if stays else [*first, later]
    alive = made(tmp_path / "alive", Log(log, len(log)))
    done = night(alive, repository, map_file, 10, "--name", "three")
    assert done.code == 0, done.stderr
    assert chain_shows(repository, "three") == OLD | LATER | (ACKED if stays else {}), why


def test_next_backup_has_the_writes_that_a_minority_missed(tmp_path: Path) -> None:
    repository = tmp_path / "repo"
    first, acked = write(b"old", 1, b"1"), write(b"acked", 3, b"2")
    behind = made(tmp_path / "behind", Log([first], 1))
    given = ("--allow-minority", "--name")
    assert night(behind, repository, "store", 2, *given, "one").code == 7
    assert night(behind, repository, "store", 5, *given, "two").code == 7
    repository = tended(repository, "two", "merge", code=7)
    caught_up = made(tmp_path / "caught-up", Log([first, acked], 2))
    assert night(caught_up, repository, "store", 10, *given, "three").code == 7
    assert chain_shows(repository, "three") == OLD | ACKED


def test_resumed_backup_rereads_ranges_with_an_undecided_raft_log(tmp_path: Path) -> None:
    """One range was done, and one failed on a lock; then the store was started again."""
    left, right = region(1, b"", b"m"), region(2, b"m", b"")
    old, acked = write(b"a-old", 1, b"1"), write(b"acked", 3, b"2")
    held = b"P" + encode_zigzag(1) + b"z" + encode_uvarint(at(3)) + encode_uvarint(3000)
    lock = Write("lock", encode(b"z"), held + b"v\x01x")
    ended = Write("lock", encode(b"z"), None)
    at_first = made(tmp_path / "dead", Log([old, acked], 1, left), Log([lock], 1, right))
    then = made(tmp_path / "alive", Log([old, acked], 2, left), Log([lock, ended], 2, right))
    store, repository = tmp_path / "tikv", tmp_path / "repo"
    at_first.rename(store)
    map_file = map_of(tmp_path / "pd.json", left, right)
    assert night(store, repository, map_file, 5, "--name", "b").code == 4
    assert list((repository / "b").glob("checkpoint/*"))
    shutil.rmtree(store)
    then.rename(store)
    assert night(store, repository, map_file, 5, "--name", "b", "--resume").code == 0
    assert chain_shows(repository, "b") == {b"a-old": b"1", b"acked": b"2"}


def test_prune_keeps_an_older_backup_that_has_more_writes(tmp_path: Path, map_file: Path) -> None:
    """Writes of before the older one's end are above the commit index when the later is taken."""
    repository = tmp_path / "repo"
    log = [write(b"old", 1, b"1"), write(b"acked", 3, b"2")]
    full = ("--full-every", "1s", "--name")
    whole = made(tmp_path / "whole", Log(log, 2))
    assert night(whole, repository, map_file, 5, *full, "first").code == 0
    dead = made(tmp_path / "dead", Log(log, 1))
    assert night(dead, repository, map_file, 10, *full, "second").code == 0
    assert chain_shows(repository, "second") == OLD
    assert chain_shows(repository) == OLD | ACKED
    assert bkctl("prune", "--keep-last", 1, "--storage", repository).code == 0
    assert chain_shows(repository) == OLD | ACKED
