"""A raft log is read while another process writes it as fast as it can, and recycles its files."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from bkctl.raft.raft_log.engine import PinnedRaftEngine
from tests.raft.raft_log.live_writer import REGIONS
from tests.raft.raft_log.logs import indexes
from tests.support.soak import rounds

pytestmark = pytest.mark.thorough

ROOT = Path(__file__).resolve().parents[3]
READS = rounds(6, soak=15)


@pytest.fixture
def writer(tmp_path: Path):
    folder = tmp_path / "live"
    folder.mkdir()
    command = [sys.executable, "-m", "tests.raft.raft_log.live_writer", str(folder)]
    with subprocess.Popen(
        command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            assert process.stdout.readline() == b"ready\n"
            yield process
            assert process.poll() is None
            process.stdin.close()
            assert process.wait() == 0
        finally:
            process.kill()


def acked(folder: Path) -> int:
    return int.from_bytes((folder / "acked").read_bytes()[:8], "big")


def test_earlier_writes_are_read_while_the_store_keeps_writing(tmp_path: Path, writer) -> None:
    live_log = tmp_path / "live"
    read: list[int] = []
    for number in range(READS):
        before = acked(live_log)
        writer.stdin.write(b"\n")
        with PinnedRaftEngine([live_log], copy_to=tmp_path) as pinned:
            keep = dict.fromkeys(REGIONS, before - 100) if number % 2 else {}
            log = pinned.read(keep)
            assert log.region_ids() == [*REGIONS]
            for region_id in REGIONS:
                first, last = log.first_index(region_id), log.last_index(region_id)
                assert first is not None
                assert last is not None
                assert last >= before
                assert indexes(log, region_id, first, last + 1) == [*range(first, last + 1)]
                # The files with these entries may be gone if the writer was much faster.
                if keep and acked(live_log) < before + 400:
                    assert first <= before - 100
                read.append(last)
        assert writer.stdout.readline() == b"ready\n"
    assert read == sorted(read)
    assert read[-1] > read[0]
