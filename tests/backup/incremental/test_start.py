"""Test that a schedule with --start-ts gives restorable backups, or else exits with 8."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest
import time_machine

from bkctl.codec.tso import format_ts, physical_ms
from examples.tikv_store import TikvStore
from tests.support.backup_schedule import at, chain_shows
from tests.support.console import Outcome, bkctl

pytestmark = pytest.mark.usefixtures("one_process")


def calendar(minute: float) -> str:
    return format_ts(at(minute))


class Site:
    """A store with a commit in each of ten minutes, and its repository."""

    def __init__(self, folder: Path) -> None:
        self.store, self.repository = folder / "store", folder / "repo"
        with TikvStore(self.store) as store:
            store.set_regions([(2, b"", b"", 5)])
            for minute in range(10):
                key, ts = b"k%d" % minute, at(minute + 0.5)
                store.must_prewrite_put(key, b"v", key, ts - 1)
                store.must_commit(key, ts - 1, ts)

    def back_up(self, name: str, end_ts: int, *given: object, env=None) -> Outcome:
        options = "--db", self.store, "--name", name, "--end-ts", end_ts, "--jobs", 1
        with time_machine.travel(physical_ms(at(20)) / 1000, tick=True):
            return self.run("backup", *options, "--gc-safe-point", 1, *given, env=env)

    def run(self, command: str, *given: object, env=None) -> Outcome:
        return bkctl(command, "--storage", self.repository, *given, env=env)

    def keys(self, name: str) -> int:
        return len(chain_shows(self.repository, name))


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


@pytest.mark.parametrize("has_windows", [False, True])
def test_a_relative_start_begins_a_chain_and_continues_it(site: Site, has_windows: bool) -> None:
    if has_windows:
        assert site.back_up("window", at(2), "--start-ts", at(1)).code == 0
    first = site.back_up("first", at(4), "--start-ts", "-18m", "--json")
    assert (first.code, first.document["start_ts"], "warning" in first.stderr) == (0, 0, False), (
        first.stderr
    )
    second = site.back_up("second", at(6), "--start-ts", "-16m", "--json")
    assert (second.code, second.document["base"], site.keys("second")) == (0, "first", 6)


def test_a_relative_start_continues_a_younger_chain(site: Site) -> None:
    site.back_up("full", at(4))
    assert site.back_up("next", at(6), "--start-ts", "-19m", "--json").document["base"] == "full"
    earlier = site.back_up("earlier", at(3), "--start-ts", "-19m", "--json")
    assert (earlier.code, earlier.document["start_ts"]) == (0, 0)


@pytest.mark.parametrize("origin", ["typed", "environment", "text", "toml time"])
def test_a_calendar_time_makes_up_for_a_missed_night(
    site: Site, origin: str, tmp_path: Path
) -> None:
    site.back_up("full", at(2))
    assert site.back_up("stray", at(4), "--start-ts", at(3)).code == 8
    start, config = calendar(4), tmp_path / "bkctl.toml"
    config.write_text(f"[backup]\nstart-ts = {repr(start) if origin == 'text' else start}\n")
    env = {"BKCTL_START_TS": start} if origin == "environment" else None
    given = {"typed": ("--start-ts", start), "environment": ()}.get(origin, ("--config", config))
    done = site.back_up("next", at(6), *given, env=env)
    assert (done.code, "warning" in done.stderr, site.keys("next")) == (0, False, 6)
    assert f"builds on full, and starts at its end instead of --start-ts {start}" in done.stdout


def test_a_calendar_time_finds_an_end_within_its_millisecond(site: Site) -> None:
    site.back_up("full", at(2) + 7)
    done = site.back_up("next", at(4), "--start-ts", calendar(2), "--json")
    assert (done.code, done.document["base"]) == (0, "full")


def test_a_calendar_time_within_a_chain_stays(site: Site) -> None:
    site.back_up("full", at(4))
    done = site.back_up("window", at(6), "--start-ts", calendar(3), "--json")
    assert (done.code, done.document["start_ts"], done.document["status"]) == (8, at(3), "partial")


@pytest.mark.parametrize("form", [at, calendar])
def test_a_further_window_without_a_base_exits_with_8_and_its_advice_works(site, form) -> None:
    first = site.back_up("first", at(2), "--start-ts", form(1), "--json")
    assert (first.code, first.document["start_ts"]) == (0, at(1))
    second = site.back_up("second", at(4), "--start-ts", form(2), "--warnings-only")
    assert second.code == 8
    assert "take a full backup" in site.run("status").stdout
    command = second.stderr.split("To take a full backup, run: bkctl ")[1]
    assert bkctl(*shlex.split(command)).code == 0
    third = site.back_up("third", at(6), "--start-ts", form(4))
    assert (third.code, site.keys("third")) == (0, 6)
    status = site.run("status")
    assert (status.code, "bkctl delete" in status.stdout) == (0, True)


def test_advice_repeats_a_start_time_as_a_time(site: Site, tmp_path: Path) -> None:
    for name, digit in ("old", "1"), ("new", "2"):
        (tmp_path / name).touch(mode=0o600)
        (tmp_path / name).write_text(digit * 64)
    key = "--crypter.method", "aes256-ctr", "--crypter.key-file"
    site.back_up("full", at(2), *key, tmp_path / "old")
    refused = site.back_up("next", at(4), "--start-ts", "-18m", *key, tmp_path / "new")
    assert (refused.code, "--start-ts -18m" in refused.stderr) == (2, True), refused.stderr
