"""A child process lowers its share of the CPU relative to other sessions, such as TiKV's."""

import os
from contextlib import closing, nullcontext
from pathlib import Path
from unittest import mock

import pytest

from bkctl.process.host import priority
from bkctl.process.workers.helper import Helper

GROUP = Path("/proc/self/autogroup")

pytestmark = pytest.mark.skipif(
    not GROUP.exists() or GROUP.read_text().endswith(" 19\n"),
    reason="needs a kernel with autogroups, and a session that can lower its priority",
)


def _lowering():
    def lower(request):
        setting, refusals = request
        write = mock.Mock(wraps=os.write, side_effect=[*[BlockingIOError] * refusals, mock.DEFAULT])
        with (
            mock.patch.object(priority, "_AUTOGROUPS", setting),
            mock.patch("os.write", write if refusals else os.write),
            mock.patch("time.sleep") if refusals else nullcontext(),
        ):
            priority.lower()
        yield GROUP.read_text()

    return lower


def group_of_child(setting, refusals=0):
    with closing(Helper(_lowering, "test")) as helper:
        (group,) = helper.ask((setting, refusals))
    return group


@pytest.mark.parametrize("refusals", [0, 3])
def test_a_child_gets_a_group_of_its_own(tmp_path, refusals):
    if refusals and os.geteuid():
        pytest.skip("without privileges, the kernel adds refusals of its own")
    before = GROUP.read_text()
    (tmp_path / "enabled").write_text("1\n")
    assert group_of_child(tmp_path / "enabled", refusals).endswith(" nice 19\n")
    assert GROUP.read_text() == before


@pytest.mark.parametrize("setting", ["disabled", "missing"])
def test_a_child_stays_in_the_session_without_autogroups(tmp_path, setting):
    (tmp_path / "disabled").write_text("0\n")
    assert group_of_child(tmp_path / setting) == GROUP.read_text()
