"""The rehearsal passes at two small sizes, and no command's requests in sequence grow much."""

import pytest

from tests.rehearsal.busy_log import rehearse_log
from tests.rehearsal.steps import FEWEST_BACKUPS, Rehearsal

pytestmark = pytest.mark.thorough


def test_the_counts_do_not_grow_with_the_cluster(tmp_path):
    small, large = Rehearsal(tmp_path / "small"), Rehearsal(tmp_path / "large")
    small.schedule(100, FEWEST_BACKUPS)
    large.schedule(400, FEWEST_BACKUPS)
    large.rescue(400)
    assert small.problems + large.problems == []
    growth = {
        name: e["requests"] - small.figures[name]["requests"]
        for name, e in large.figures.items()
        if name in small.figures
    }
    # A backup asks about three replicas of each Region, and for its checksum. At these sizes,
    # the sample still has a place in almost every Region, and reads it on both sides.
    assert max(growth.pop("full backup"), growth.pop("night")) <= (7 + 2) * 300
    assert max(growth.values()) <= 40, growth


@pytest.mark.parametrize("regions", [100, 300])
def test_a_logs_requests_depend_on_its_files_and_not_on_its_parts(tmp_path, regions):
    rehearsal = Rehearsal(tmp_path / "run")
    restore, changes = rehearse_log(rehearsal, tmp_path / "log", 8, 2, regions).values()
    assert not rehearsal.problems
    assert max(restore[0], changes[0]) <= 3 * 32
    assert (restore[1], round(changes[1] * 8, 1)) == (1, 1)
