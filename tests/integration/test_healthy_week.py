"""A healthy week with encryption, a log task, restarts and scaling has no warning and no refusal.

Recording takes ten minutes. If BKCTL_CLUSTER_WEEK names a directory, the recording is kept there,
and later runs check it again without a cluster.
"""

import os
import pickle
import shutil
import tempfile
from pathlib import Path

import pytest

from tests.integration.healthy_log import STOPPED
from tests.integration.healthy_week import (
    DAYS,
    SCALE_IN_DAY,
    cron_lines,
    key_options,
    record,
)
from tests.integration.tools import log_checkpoint, rows_in
from tests.support.console import bkctl

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("one_process")]


class Site:
    """A repository with its log, which goes through the nights of a recording."""

    def __init__(self, recording: Path, home: Path) -> None:
        self._recording, self.repository = recording, home / "backups"
        self.week = pickle.loads((recording / "week.pickle").read_bytes())

    def add_backup(self, day: int) -> None:
        backup = max((self._recording / f"night-{day}").glob("*/report.json")).parent
        shutil.copytree(backup, self.repository / backup.name)

    def add_log(self, day: int) -> None:
        log = self._recording / f"night-{day}/log"
        shutil.copytree(log, self.repository / "log", dirs_exist_ok=True)

    def run(self, line: str) -> str:
        """Run a line that must succeed without a warning, and return its other output."""
        line = line.replace("/srv/backups", str(self.repository))
        # The recording has no hosts, and can be old.
        line = line.replace("--topology prod --no-against", "").replace("26h", "9999d")
        done = bkctl(*line.split()[1:])
        said = [each for each in (done.stdout + done.stderr).splitlines() if STOPPED not in each]
        assert (done.code, [each for each in said if "warning" in each]) == (0, []), (line, said)
        return "\n".join(said)

    def assert_exports(self, ts: int | None, storage: Path | None = None) -> None:
        """Assert that an export has the true rows at a time, or else at the default time."""
        storage, home = storage or self.repository, self._recording
        keys = f"{key_options(home)} {key_options(home, 'log.')}"
        source = f"--storage {storage} --log {storage}/log {keys}"
        with tempfile.TemporaryDirectory() as out:
            self.run(f"bkctl export {source} --to {out} --format csv {f'--at {ts}' if ts else ''}")
            assert rows_in(Path(out)) == self.week.rows_at(ts or log_checkpoint(storage / "log"))


@pytest.fixture(scope="module")
def recording(release, tmp_path_factory):
    home = Path(os.environ.get("BKCTL_CLUSTER_WEEK") or tmp_path_factory.mktemp("recording"))
    if not (home / "week.pickle").exists():
        record(release, tmp_path_factory.mktemp("servers"), home.absolute())
    return home.absolute()


@pytest.fixture
def site(recording, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Site(recording, tmp_path)


def test_cron_has_sent_no_mail(site):
    assert {day for day, *_ in site.week.runs} == set(DAYS)
    assert [(day, *run) for day, *run in site.week.runs if run[1:] != [0, ""]] == []


def test_the_stores_have_changed_while_the_log_ran(recording):
    log = recording / f"night-{DAYS[-1]}/log"
    saved = [
        int.from_bytes(e.read_bytes(), "little") for e in log.glob("v1/global_checkpoint/*.ts")
    ]
    assert len(saved) == len({each.name for each in log.glob("v1/2*/*/*")}) == 3
    assert min(saved) <= log_checkpoint(recording / f"night-{SCALE_IN_DAY}/log") < max(saved)


def test_the_cron_lines_and_the_reads_of_each_day(site, recording, tmp_path):
    for day in DAYS:
        site.add_log(day)
        if day > DAYS[0]:
            site.assert_exports(site.week.commits[day][-2])  # No backup is later yet.
        site.add_backup(day)
        for line in cron_lines(recording, day)[1:]:
            assert site.run(line) == ""
        if day > DAYS[0]:
            site.assert_exports(site.week.commits[day][0])
        site.assert_exports(None)
    kinds = [each.parent.name[-4:] for each in sorted(site.repository.glob("*/report.json"))]
    assert kinds == ["full", "full", "incr", "incr"]  # The oldest stands in for a weekly backup.
    site.assert_exports(None, tmp_path / "offsite")
    site.assert_exports(site.week.commits[SCALE_IN_DAY][1], tmp_path / "offsite")


@pytest.mark.parametrize("backups", [1, SCALE_IN_DAY - 1, len(DAYS)])
def test_reads_across_the_week_without_a_recorded_check(site, recording, backups):
    for day in DAYS[:backups]:
        site.add_backup(day)
    site.add_log(DAYS[-1])
    for ts in (*site.week.commits[SCALE_IN_DAY], site.week.commits[DAYS[-1]][0], None):
        shutil.rmtree(site.repository / ".bkctl-checks", ignore_errors=True)
        site.assert_exports(ts)
    (verify,) = (line for line in cron_lines(recording, DAYS[0]) if " --log " in line)
    assert site.run(f"{verify} --level deep") == ""
