"""Define the commands that a benchmark runs: bkctl, and the other tools ("peers") that are
installed.

    refscan   the same backup by librocksdb in C++: $REFSCAN, or on the PATH
    ldb       RocksDB's own backup of the whole directory (Debian: rocksdb-tools)
    tar       an archive of the whole directory, by tar and zstd

Opening a RocksDB database writes to its directory, so refscan and ldb get a private directory for
each run, with links to the SST files and copies of the other files. bkctl and tar read the store
itself.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from msgspec import Struct

from bkctl.bench.measure import CommandFailedError, Measured, run_measured
from bkctl.bench.results import BKCTL, FULL, INCREMENTAL, READ_ALL, BenchmarkRun
from bkctl.bench.stores import region_map_of
from bkctl.codec.memcomparable import encode
from bkctl.errors import BkctlError, UsageError

REFSCAN, LDB, TAR = "refscan", "ldb", "tar"


class BenchmarkInput(Struct, frozen=True):
    """A store to benchmark, with the settings for backing it up.

    - `db`: the value of `--db`.
    - `files`: the RocksDB directory inside `db`.
    - `options`: the options of `bkctl backup` that select the data.
    - `regions`: the unencoded start and end keys of the key ranges to back up.
    - `end_ts`: the TSO as of which the store is backed up.
    - `start_ts`: the TSO at which an incremental backup starts, or None to measure none.
    """

    name: str
    db: Path
    files: Path
    options: tuple[str, ...]
    regions: tuple[tuple[bytes, bytes], ...]
    end_ts: int
    start_ts: int | None
    is_raw: bool
    rows: int | None = None


class ToolResult(Struct, frozen=True):
    """The measurements of one run of a tool, and the size of its output in bytes.

    `content` holds the key-value pair count, the uncompressed bytes and the CRC64 checksum of the
    backup. It is None for a tool that only copies files.
    """

    run: BenchmarkRun
    size: int
    content: tuple[int, int, int] | None


class Contestant(Struct, frozen=True):
    """A tool to benchmark, with one combination of backup type, compression codec and worker count.

    `run` executes the tool once in an empty directory, and raises BkctlError if the tool fails.
    """

    tool: str
    backup: str
    codec: str | None
    jobs: int
    run: Callable[[Path], ToolResult]

    def __str__(self) -> str:
        words = [self.tool, self.backup.replace("_", " "), self.codec or "", f"x{self.jobs}"]
        return " ".join(word for word in words if word)


def find_peers() -> dict[str, Path]:
    """Return the paths of the installed tools that bkctl is benchmarked against, by name.

    The tools are refscan (a C++ reference implementation of the backup), ldb and tar. Raise
    UsageError if $REFSCAN is set but is not an executable program.
    """
    named = os.environ.get("REFSCAN")
    if named and not shutil.which(named):
        raise UsageError(
            f"REFSCAN={named} is not an executable program. This environment variable names the "
            "refscan tool that bkctl is benchmarked against; correct it or unset it"
        )
    found = {
        REFSCAN: shutil.which(named or REFSCAN),
        LDB: shutil.which(LDB),
        TAR: shutil.which(TAR) if shutil.which("zstd") else None,
    }
    return {name: Path(path).absolute() for name, path in found.items() if path}


def contestants(
    subject: BenchmarkInput, codecs: Sequence[str], jobs: Sequence[int], peers: dict[str, Path]
) -> list[Contestant]:
    """Return every combination of tool, backup type, codec and worker count to run on a store."""
    found: list[Contestant] = []
    kinds = [FULL] if subject.start_ts is None else [FULL, INCREMENTAL, READ_ALL]
    for count in jobs:
        for codec in codecs:
            for kind in kinds:
                found.append(_bkctl(subject, kind, codec, count))
                if REFSCAN in peers and not subject.is_raw and kind != READ_ALL:
                    found.append(_refscan(peers[REFSCAN], subject, kind, codec, count))
        if LDB in peers:
            found.append(_ldb(peers[LDB], subject, count))
        if TAR in peers:
            found.append(_tar(peers[TAR], subject, count))
    return found


def _bkctl(subject: BenchmarkInput, kind: str, codec: str, jobs: int) -> Contestant:
    command = [sys.executable, "-m", "bkctl", "backup", "--db", str(subject.db), *subject.options]
    command += ["--end-ts", str(subject.end_ts), "--compression", codec, "--jobs", str(jobs)]
    command += ["--json", "--progress", "none"]
    if kind != FULL:
        command += ["--start-ts", str(subject.start_ts)]
    if kind == READ_ALL:
        command.append("--read-all")

    def run(folder: Path) -> ToolResult:
        config = folder / "empty.toml"
        config.touch()
        paths = {"--storage": folder / "backups", "--work-dir": folder, "--config": config}
        path_options = [str(each) for option in paths.items() for each in option]
        try:
            measured = run_measured("bkctl backup", [*command, *path_options], folder)
        except CommandFailedError as e:
            raise BkctlError(
                f"the benchmark stopped because {subject.name} cannot be backed up: "
                f"{_failure_reason(e)}"
            ) from None
        report = json.loads(measured.stdout)
        content = report["total_kvs"], report["total_bytes"], int(report["crc64xor"], 16)
        return ToolResult(_run(measured, report["seconds"]), report["size"], content)

    return Contestant(BKCTL, kind, codec, jobs, run)


def _failure_reason(error: CommandFailedError) -> str:
    """Return why a backup command failed.

    The reason is the first error in its JSON report. If there is none, the command's error message
    is used.
    """
    with contextlib.suppress(ValueError, LookupError, TypeError):
        first, *others = json.loads(error.stdout)["errors"]
        more = f" (and {len(others)} more Regions)" if others else ""
        return f"Region {first['region_id']}: {first['kind']}: {first['message']}{more}"
    return str(error)


def _refscan(
    program: Path, subject: BenchmarkInput, kind: str, codec: str, jobs: int
) -> Contestant:
    start_ts = 0 if kind == FULL else subject.start_ts

    def run(folder: Path) -> ToolResult:
        store = _writable_copy(subject, folder)
        window = [str(start_ts), str(subject.end_ts)]
        command = [program, store, folder / "out", *window, jobs, codec]
        measured = run_measured(REFSCAN, command, folder)
        try:
            kvs, plain_bytes, crc, size, seconds = measured.stdout.split()
            content = int(kvs), int(plain_bytes), int(crc)
            return ToolResult(_run(measured, float(seconds)), int(size), content)
        except ValueError:
            raise BkctlError(
                f"cannot parse the output of {REFSCAN}: it printed {measured.stdout[:80]!r}, not "
                "five numbers (key count, uncompressed bytes, checksum, output size and seconds)"
            ) from None

    return Contestant(REFSCAN, kind, codec, jobs, run)


def _ldb(program: Path, subject: BenchmarkInput, jobs: int) -> Contestant:
    def run(folder: Path) -> ToolResult:
        out = folder / "out"
        store = _writable_copy(subject, folder)
        command = [program, "backup", f"--db={store}", f"--backup_dir={out}"]
        measured = run_measured(LDB, [*command, f"--num_threads={jobs}"], folder)
        return ToolResult(_run(measured, None), _total_file_size(out), None)

    return Contestant(LDB, FULL, None, jobs, run)


def _tar(program: Path, subject: BenchmarkInput, jobs: int) -> Contestant:
    def run(folder: Path) -> ToolResult:
        out = folder / "store.tar.zst"
        zstd = f"--use-compress-program=zstd -q -T{jobs}"
        command = [program, "-C", subject.files, zstd, "-cf", out, "."]
        measured = run_measured(TAR, command, folder)
        return ToolResult(_run(measured, None), _total_file_size(out), None)

    return Contestant(TAR, FULL, None, jobs, run)


def _run(measured: Measured, seconds: float | None) -> BenchmarkRun:
    # Round as the JSON report does, so that a report that is read back has the same ratios.
    own = None if seconds is None else round(seconds, 4)
    return BenchmarkRun(own, round(measured.wall, 4), round(measured.cpu, 4), measured.peak)


def _writable_copy(subject: BenchmarkInput, folder: Path) -> Path:
    """Create a writable copy of the RocksDB directory, and write its Region map next to it."""
    path = folder / "store"
    path.mkdir()
    for file in subject.files.iterdir():
        if file.suffix == ".sst":
            (path / file.name).symlink_to(file.absolute())
        elif file.name.startswith(("CURRENT", "MANIFEST-", "OPTIONS-")) or file.suffix == ".log":
            shutil.copyfile(file, path / file.name)
    regions = [
        {"start_key": _encoded(start), "end_key": _encoded(end)} for start, end in subject.regions
    ]
    region_map_of(path).write_text(json.dumps({"regions": regions}, separators=(",", ":")))
    return path


def _encoded(raw_key: bytes) -> str:
    return encode(raw_key).hex().upper() if raw_key else ""


def _total_file_size(path: Path) -> int:
    files = [path] if path.is_file() else path.rglob("*")
    return sum(file.stat().st_size for file in files if file.is_file())
