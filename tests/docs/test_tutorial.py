"""Follows the tutorial without SSH, with the replacements that its own table lists."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from tests.support.console import process
from tests.support.fake_cluster.cluster import Cluster
from tests.support.oracles import ROOT
from tests.support.real_stores import unpack
from tests.support.source.running_stores import write_raft_logs
from tests.support.tutorial import create_key, is_encrypted
from tests.tidb.made import number, row_key, row_v2
from tests.tidb.stores import opened

pytestmark = pytest.mark.thorough

_TEXT = (ROOT / "docs/tutorial.md").read_text("utf-8")
_SECTIONS = dict(re.findall(r"(?ms)^## (.*?)\n(.*?)(?=^## |\Z)", _TEXT))
_REPLACEMENTS = re.findall(r"(?m)^\| `(.+?)` \| (?:`(.+)`|Nothing) \|$", _SECTIONS["Without SSH"])
_COMMAND = re.compile(r"(?m)^(?:[\d*]+ )*bkctl (\w+ (?:latest )?--.*)")


class Reader:
    """A user with the stores in `root`/mnt, and their cluster's PD if it is running."""

    def __init__(self, root: Path, pd: str | None) -> None:
        (root / "srv/backups").mkdir(parents=True)
        self._root, self._is_stopped = root, pd is None
        self._places = {
            " --ssh-accept-new": "",
            " --pd 10.0.0.2:2379": f" --pd {pd}" if pd else "",
            "/mnt/": f"{root}/mnt/",
            "/srv/": f"{root}/srv/",
            "~/": f"{root}/",
        }
        self.commands = 0

    def follow(self, heading: str, target: str = "") -> str:
        """Run a section's commands, and return their output.

        Only `status` may warn, because stopped stores have no recent writes.
        """
        places = self._places | {"10.0.0.1:2379": target}
        output = ""
        for line in _COMMAND.findall(_SECTIONS[heading]):
            old, new = next((each for each in _REPLACEMENTS if each[0] in line), ("", ""))
            typed = re.sub(
                "|".join(map(re.escape, places)), lambda at: places[at[0]], line.replace(old, new)
            )
            done = process(*shlex.split(typed), timeout=300)
            self.commands += 1
            if self._is_stopped and line.startswith("status"):
                assert done.returncode == 9
                assert "has no writes after" in done.stderr
                continue
            assert done.returncode == 0, f"{typed}\n{done.stderr}"
            assert "warning:" not in done.stderr, typed
            output += done.stdout + done.stderr
        return output

    def take_first_backups(self) -> str:
        """Follow the steps up to the verification, and return the trial's rows as CSV."""
        self.follow("Try it on one table")
        create_key(self._root)
        assert "-full: published" in self.follow("Take the first backup")
        assert "0 keys differ from the store" in self.follow("Verify it")
        return "".join(each.read_text() for each in self._root.glob("trial-csv/shop.orders*.csv"))

    def finish(self) -> dict[bytes, bytes]:
        """Follow the remaining steps, and return the contents of the test cluster."""
        assert "-incr: published" in self.follow("Take an incremental backup")
        assert self.follow("Schedule it") == ""
        backups = [each.parent for each in self._root.glob("srv/backups/*/backupmeta")]
        assert {is_encrypted(each) for each in backups} == {True}
        with Cluster(self._root / "test", version="8.5.7") as target:
            self.follow("Restore it into a test cluster", target.pd_address)
            # test_schedule.py runs the commands of the log's section.
            without_log = _TEXT.replace(_SECTIONS["Add a log backup"], "")
            assert self.commands == len(_COMMAND.findall(without_log))
            return target.contents()


@pytest.fixture(autouse=True)
def _own_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / ".config"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("BKCTL_PRIORITY", "normal")
    monkeypatch.setenv("BKCTL_JOBS", "1")


def test_a_running_cluster(tmp_path: Path) -> None:
    (tmp_path / "mnt").mkdir()
    for store_id in (1, 2, 3):
        store, tidb = opened(tmp_path / f"prod/store-{store_id}")
        with store:
            tidb.create_database("shop")
            table_id = tidb.create_table("shop", "orders")["id"]
            tidb.insert(table_id, 1, b"first order")
        (tmp_path / f"mnt/tikv{store_id}").symlink_to(tmp_path / f"prod/store-{store_id}")
    first, second = (row_key(table_id, number(handle)) for handle in (1, 2))
    with Cluster(tmp_path / "prod", has_raft=True) as prod:
        write_raft_logs(prod)
        reader = Reader(tmp_path, prod.pd_address)
        assert "first order" in reader.take_first_backups()
        prod.commit(second, prod.now(), prod.now(), row_v2({2: b"second order"}))
        write_raft_logs(prod)
        restored = reader.finish()
    assert restored[first] == row_v2({2: b"first order"})
    assert restored[second] == row_v2({2: b"second order"})


def test_the_stopped_stores_of_a_real_cluster(tmp_path: Path) -> None:
    unpack("shop", tmp_path / "mnt")
    reader = Reader(tmp_path, None)
    assert len(reader.take_first_backups().splitlines()) > 1
    assert any(key.startswith(b"t") for key in reader.finish())
