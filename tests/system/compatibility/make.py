"""Creates the compatibility test data: small repositories written by one release of bkctl.

    python -m tests.system.compatibility.make BKCTL NAME

BKCTL is the program of that release; NAME.tar.zst, beside this file, then holds

    truth.json   the ends of the backups, and what the stores held at each
    store, raw   a store that a small TiDB wrote, and one of raw pairs, each with its region map
    chain        first, second and third: a full backup, and what changed twice since
    encrypted    first and second, with KEY
    gaps         first, without the region GAP, which the map does not have
    elsewhere    first and second, without GAP, which another store led then
    pairs        of the raw store: first, and second where the release could
    unfinished   first and second, and runs that ended half-way

The machine's host name and directory names are removed. An encrypted backup's report is
authenticated and stays as it is, so record under a neutral host name (`unshare --uts`).
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import zstandard

from bkctl.codec.tso import compose
from examples.make_store import region_map_of
from examples.tikv_store import TikvStore
from tests.tidb.made import MadeTidb, number, row_key, row_v2

FOLDER = Path(__file__).parent
KEY = "77" * 32
CIPHER = ("--crypter.method", "aes256-ctr", "--crypter.key", KEY)
ENDS = ("first", "second", "third", "last")
_BEGIN, _DAY = compose(1_767_225_600_000), compose(86_400_000)  # 2026-01-01T00:00:00Z
_ROWS, _ROWS_A_REGION = 24, 8
GAP = 2
"""The number of a region, in key order: some rows of the first table."""
# A store is the same without them, and they name where it was made.
_NOTES = re.compile(r"LOG.*|LOCK|.*\.dbtmp")

Pairs = dict[bytes, bytes]


def make_tidb_store(path: Path) -> dict[str, Any]:
    """Write a store with changes before each of ENDS, and a leftover lock before the last."""
    ends = {}
    with TikvStore(path) as store:
        tidb = MadeTidb(store, _BEGIN)
        tables = [int(tidb.create_table("test", name)["id"]) for name in ("a", "b")]
        cuts = [row_key(t, number(row)) for t in tables for row in range(0, _ROWS, _ROWS_A_REGION)]
        bounds = pairwise([b"", *cuts, b""])
        store.set_regions([(10 + i * 2, *keys, 3) for i, keys in enumerate(bounds)])
        store.write_region_map(region_map_of(path))
        for step, end in enumerate(ENDS):
            for table in tables:
                for row in range(step, _ROWS, step + 1):
                    tidb.insert(table, row, b"%d of %s " % (row, end.encode()) * (1 + row % 3 * 20))
                if step:
                    tidb.put(row_key(table, number(step * 7)), None)
            if end == ENDS[-1]:
                _leave_lock(tidb, tables[1])
            ends[end] = _told(tidb.mark(), tidb.now.pairs)
            tidb.ts += _DAY
        store.flush()
    return ends


def _leave_lock(tidb: MadeTidb, table: int) -> None:
    """Commit a transaction's primary key, and leave its secondary key locked."""
    tidb.ts += 10
    primary, other = (row_key(table, number(row)) for row in (1, _ROWS - 1))
    for key in (primary, other):
        tidb.now.pairs[key] = value = row_v2({2: b"decided"})
        tidb.store.must_prewrite_put(key, value, primary, tidb.ts)
    tidb.store.must_commit(primary, tidb.ts, tidb.ts + 1)


def change_raw_store(path: Path, step: int, pairs: Pairs) -> None:
    """Put and delete some RawKV pairs, and update the expected contents `pairs` to match."""
    with TikvStore(path) as store:
        letters = [b"%c" % letter for letter in b"bcdefgh"]
        regions = enumerate(pairwise([b"", *letters, b""]))
        store.set_regions([(10 + i * 2, *keys, 3) for i, keys in regions], is_raw=True)
        store.write_region_map(region_map_of(path))
        for letter in letters[:: step + 1]:
            for place in range(6):
                key = letter * (1 + place)
                if step and place == 2:
                    store.put_raw(key, None)
                    del pairs[key]
                else:
                    pairs[key] = b"%d of %d " % (place, step) * (1 + place % 3 * 20)
                    store.put_raw(key, pairs[key])
        store.flush()


def _told(end_ts: int, pairs: Pairs) -> dict[str, Any]:
    return {"ts": end_ts, "pairs": {key.hex(): pairs[key].hex() for key in sorted(pairs)}}


def write_other_maps(region_map: Path) -> None:
    """Write two variants of a Region map: without the Region GAP, and with it led by store 2."""
    document = json.loads(region_map.read_text())
    gap = document["regions"].pop(GAP)
    region_map.with_name("gaps.regions.json").write_text(json.dumps(document))
    gap["leader"] = {"id": 99, "store_id": 2, "role_name": "Voter"}
    gap["peers"].append(gap["leader"])
    document["regions"].insert(GAP, gap)
    region_map.with_name("elsewhere.regions.json").write_text(json.dumps(document))


class Release:
    """Runs the bkctl program of one release on the stores in `folder`."""

    def __init__(self, program: Path, folder: Path, ends: dict[str, int]) -> None:
        self._program, self._folder, self._ends = program.absolute(), folder, ends

    def start(self, *args: str) -> subprocess.Popen[bytes]:
        """Start a bkctl command in its own session, and return the process."""
        command = [str(self._program), *args, "--jobs", "1", "--progress", "none"]
        print(*command[1:])
        return subprocess.Popen(command, cwd=self._folder, start_new_session=True)

    def run(self, *args: str) -> int:
        """Run a bkctl command, and return its exit code."""
        return self.start(*args).wait()

    def known(self, option: str) -> tuple[str, ...]:
        """Return `(option,)` if this release's `backup` has the option, or else ()."""
        runs = (
            subprocess.run([self._program, "backup", flag], capture_output=True, check=False)
            for flag in ("--help", "--help-all")
        )
        return (option,) if any(option.encode() in run.stdout for run in runs) else ()

    def backup(self, repository: str, name: str, end: str, *more: str) -> list[str]:
        """Return the arguments for a backup as of the timestamp named `end`."""
        store = "raw" if "--raw" in more else "store"
        given = [] if "--region-map" in more else ["--region-map", f"{store}.regions.json"]
        place = ["--db", store, "--storage", repository, "--name", name]
        return ["backup", *place, "--end-ts", str(self._ends[end]), *given, *more]

    def unfinished(self, name: str, end: str, *more: str) -> list[str]:
        """Return the arguments for a backup to interrupt, which saves one range at a time."""
        return self.backup("unfinished", name, end, "--batch-size", "1", *more)

    def take(self, repository: str, name: str, *more: str) -> None:
        """Take the backup `name`, as of the timestamp with the same name."""
        assert self.run(*self.backup(repository, name, name, *more)) == 0

    def cut(self, sign: signal.Signals, name: str, *command: str) -> None:
        """Start the backup `name`, and send it the signal `sign` once two ranges are finished."""
        process = self.start(*command, "--rate-limit", "4KiB")
        backup = self._folder / "unfinished" / name
        while len(list(backup.glob("checkpoint/*.json"))) < 2:
            assert process.poll() is None
            time.sleep(0.002)
        if sign is signal.SIGKILL:
            os.killpg(process.pid, sign)
        else:
            process.send_signal(sign)
        process.wait()
        assert not (backup / "backupmeta").exists()


def make_repositories(release: Release, folder: Path) -> None:
    """Create all test repositories except those with RawKV data."""
    for repository in ("chain", "encrypted", "unfinished"):
        more = CIPHER if repository == "encrypted" else ()
        release.take(repository, "first", *more)
        release.take(repository, "second", "--incremental", *more)
    release.take("chain", "third", "--incremental")
    allowed = release.known("--allow-gaps")
    release.take("gaps", "first", "--region-map", "gaps.regions.json", *allowed)
    elsewhere = ("--region-map", "elsewhere.regions.json", *allowed)
    release.take("elsewhere", "first", *elsewhere)
    release.take("elsewhere", "second", "--incremental", *elsewhere)
    release.cut(signal.SIGKILL, "killed", *release.unfinished("killed", "third"))
    stopped = release.unfinished("stopped", "third", "--incremental")
    release.cut(signal.SIGTERM, "stopped", *stopped)
    encrypted = release.unfinished("killed-encrypted", "third", *CIPHER)
    release.cut(signal.SIGKILL, "killed-encrypted", *encrypted)
    unresolved = release.known("--no-resolve-locks")
    assert release.run(*release.unfinished("locked", "last", "--incremental", *unresolved)) == 4
    merge = ("merge", "second", "--storage", "unfinished", "--name", "killed-merge")
    release.cut(signal.SIGKILL, "killed-merge", *merge)


def pack(folder: Path, target: Path) -> None:
    """Archive `folder` as `target`, without host names, paths and other traces of this machine."""
    for note in (*folder.rglob("backup.lock"), *folder.rglob("report.json")):
        if '"sealed"' in note.read_text():
            continue
        text = note.read_text().replace(str(folder), "").replace(socket.gethostname(), "host")
        for name in ("head_sha256", "sha256"):
            before, field, rest = text.partition(f'  "{name}":"')
            if field:
                text = before + field + hashlib.sha256(before.encode()).hexdigest() + rest[64:]
        note.write_text(text)

    def neutral(info: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if _NOTES.fullmatch(Path(info.name).name) or "bkctl" in info.name:
            return None
        info.uid = info.gid = 0
        info.uname = info.gname = ""
        return info

    settings = zstandard.ZstdCompressionParameters.from_level(19, window_log=23)
    compressor = zstandard.ZstdCompressor(compression_params=settings)
    with (
        target.open("wb") as file,
        compressor.stream_writer(file) as stream,
        tarfile.open(fileobj=stream, mode="w|") as archive,
    ):
        for path in sorted(folder.iterdir()):
            archive.add(path, path.name, filter=neutral)


def main(program: str, name: str) -> None:
    """Create the archive of test data for the release `name`, using its `program`."""
    with tempfile.TemporaryDirectory() as made:
        folder, pairs = Path(made), Pairs()
        truth: dict[str, Any] = {"store": make_tidb_store(folder / "store"), "raw": {}}
        write_other_maps(region_map_of(folder / "store"))
        ends = {end: told["ts"] for end, told in truth["store"].items()}
        release = Release(Path(program), folder, ends)
        make_repositories(release, folder)
        for step, end in enumerate(ENDS[:2]):
            change_raw_store(folder / "raw", step, pairs)
            truth["raw"][end] = _told(ends[end], pairs)
            more = ("--incremental",) if step else ()
            code = release.run(*release.backup("pairs", end, end, "--raw", *more))
            assert code == 0 or step
        cut = release.unfinished("killed-raw", "second", "--raw")
        release.cut(signal.SIGKILL, "killed-raw", *cut)
        (folder / "truth.json").write_text(json.dumps(truth))
        pack(folder, FOLDER / f"{name}.tar.zst")


if __name__ == "__main__":
    main(*sys.argv[1:])
