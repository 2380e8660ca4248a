"""A complete log is neither refused nor warned of after restarts, idle time and a truncation.

Recording takes half an hour. If BKCTL_CLUSTER_RECORDING names a directory, the recording is kept
there, and later runs check it again without a cluster.
"""

import json
import os
import pickle
import shutil
import tempfile
from pathlib import Path

import pytest

from tests.integration.healthy_log import STOPPED, record
from tests.integration.sql import Truth, assert_same_rows
from tests.integration.tools import rows_in
from tests.support.console import bkctl

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("one_process")]

METAS = "v1/backupmeta"


class Site:
    """A repository and a log, which take the states of a recording under the same URLs."""

    def __init__(self, recording: Path, home: Path) -> None:
        self._recording, self._home = recording, home
        self.times = json.loads((recording / "times.json").read_text())

    def use(self, *, backups: int, log: str) -> None:
        """Add the backups up to a number to the repository, and replace the log."""
        storage = self._home / "backups"
        shutil.copytree(self._recording / f"backups-{backups}", storage, dirs_exist_ok=True)
        (self._home / "log").unlink(missing_ok=True)
        (self._home / "log").symlink_to(self._recording / log)

    def forget_checks(self) -> None:
        if (records := self._home / "backups/.bkctl-checks").exists():
            shutil.rmtree(records)

    def name_of(self, number: int) -> str:
        backups = self._recording.glob(f"backups-{number}/*/backupmeta")
        return max(each.parent.name for each in backups)

    def since(self, event: str) -> list[int]:
        return sorted({ts for ts in self.times.values() if ts >= self.times[event]})

    def truth(self, ts: int) -> Truth:
        return pickle.loads((self._recording / "truths" / str(ts)).read_bytes())

    def run(self, *words: object) -> str:
        """Run a command that must succeed without a warning, and return its output."""
        done = bkctl(*words, "--storage", self._home / "backups", "--log", self._home / "log")
        said = f"{words}\n{done.stdout[-2000:]}{done.stderr}"
        assert done.code == 0, said
        warnings = [line for line in done.stderr.splitlines() if "warning" in line]
        assert [line for line in warnings if STOPPED not in line] == [], said
        return done.stdout

    def assert_exports(self, ts: int, *base: str) -> None:
        with tempfile.TemporaryDirectory() as out:
            self.run("export", *base, "--at", ts, "--to", out, "--format", "csv")
            found = rows_in(Path(out))
        true = {name: table.rows for name, table in self.truth(ts).tables.items() if table.rows}
        assert sorted(found) == sorted(true)
        for name, rows in true.items():
            assert_same_rows(name, found[name], rows)


@pytest.fixture(scope="module")
def recording(release, tmp_path_factory):
    home = Path(os.environ.get("BKCTL_CLUSTER_RECORDING") or tmp_path_factory.mktemp("recording"))
    if not (home / "times.json").exists():
        record(release, tmp_path_factory.mktemp("servers"), home.absolute())
    return home.absolute()


@pytest.fixture
def site(recording, tmp_path):
    return Site(recording, tmp_path)


@pytest.mark.parametrize(
    ("backups", "log", "since"),
    [(1, "log-whole", "backup 1"), (3, "log-whole", "backup 1"), (2, "log", "backup 2")],
)
def test_exports_without_a_recorded_check(site, backups, log, since):
    site.use(backups=backups, log=log)
    for ts in site.since(since):
        site.forget_checks()
        site.assert_exports(ts)


@pytest.mark.parametrize(("base", "log"), [(1, "log-whole"), (2, "log-whole"), (2, "log")])
def test_export_at_the_time_of_the_next_backup(site, base, log):
    site.use(backups=3, log=log)
    site.assert_exports(site.times[f"backup {base + 1}"], site.name_of(base))


@pytest.mark.parametrize("backups", [2, 3])
def test_first_verify_after_the_truncation(site, backups):
    site.use(backups=backups, log="log")
    site.run("verify", "--level", "deep")


def test_verify_as_the_log_grows_and_is_truncated(site):
    site.use(backups=2, log="log-middle")
    site.run("verify")
    site.use(backups=3, log="log-whole")
    site.run("verify", "--all", "--level", "deep")
    site.assert_exports(site.times["writes after the restart of tidb"])
    site.use(backups=3, log="log")
    site.assert_exports(site.times["writes after the idle time"])
    site.run("verify")
    site.run("verify", "--all")
    for event in ("10 idle minutes", "writes after the idle time", "writes after the last backup"):
        site.assert_exports(site.times[event])


@pytest.mark.parametrize("is_seen", [False, True])
def test_a_truncation_that_deletes_flushes(site, recording, is_seen):
    whole, left = (set(os.listdir(recording / log / METAS)) for log in ("log-whole", "log-last"))
    assert left < whole
    if is_seen:
        site.use(backups=3, log="log-whole")
        site.run("verify", "--all")
    site.use(backups=3, log="log-last")
    site.assert_exports(site.times["writes after the last backup"])
    site.run("verify")
    site.run("verify", "--all")
    site.assert_exports(site.times["writes after the last backup"])


@pytest.mark.parametrize("backups", [1, 3])
def test_other_reads(site, backups, tmp_path):
    site.use(backups=backups, log="log-whole")
    first, last = site.times["backup 1"], site.times["writes after the idle time"]
    before, after = (site.truth(ts).tables["accounts"].rows for ts in (first, last))
    (old,), (new,) = ([int(row[2]) for row in rows if row[0] == b"50"] for rows in (before, after))
    table = "--filter", "shop.accounts"

    def read(*words: object) -> str:
        site.forget_checks()
        return site.run(*words)

    row = json.loads(read("get", "shop.accounts_r50", "--at", last, "--json"))["row"]
    assert int(row["balance"]) == new
    bounds = "--start-key", "shop.accounts_r0", "--end-key", "shop.accounts_r100"
    assert len(json.loads(read("scan", *bounds, "--at", last, "--json"))["pairs"]) == 100
    read("restore", *table, "--at", last, "--to", tmp_path / "restored")
    listed = read("changes", *table, "--start-ts", first, "--end-ts", last, "--format", "jsonl")
    rows = [json.loads(line)["after"] for line in listed.splitlines()]
    balances = [int(each["balance"]) for each in rows if int(each["id"]) == 50]
    assert balances == list(range(old + 1, new + 1))
    end = site.times["writes after the last backup"]
    listed = read("changes", *table, "--start-ts", last, "--end-ts", end, "--format", "jsonl")
    assert "UPDATE" in read("undo", "--txn", json.loads(listed.splitlines()[-1])["start_ts"])
