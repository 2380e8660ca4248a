"""Define the backups that a benchmark runs: those of bkctl, and of the installed baselines.

    refscan   the same backup by librocksdb in C++ (examples/benchmark/): $REFSCAN, or on the PATH
    ldb       RocksDB's own backup of the whole directory (Debian: rocksdb-tools)
    tar       an archive of the whole directory, by tar and zstd

Opening a RocksDB database can write to its directory, so refscan and ldb get a private directory
for each run, with links to the SST files and copies of the other files. bkctl and tar read the
store itself.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
from collections.abc import Callable, Collection, Sequence
from functools import partial
from pathlib import Path

from msgspec import Struct

from bkctl.bench.measure import CommandFailedError, run_bkctl, run_measured
from bkctl.bench.results import BKCTL, COPIES, FULL, INCREMENTAL, READ_ALL, BenchmarkRun
from bkctl.bench.stores import region_map_of
from bkctl.codec.memcomparable import encode
from bkctl.errors import BkctlError, UsageError

REFSCAN, LDB, TAR = "refscan", "ldb", "tar"
REPOSITORY = "backups"
"""The name of the repository that a run of bkctl creates in its directory."""

_COPY = "store"
# refscan runs with bkctl's default compression level and block size.
_REFSCAN_SETTINGS = {"REFSCAN_LEVEL": "1", "REFSCAN_BLOCK_KIB": "32"}


class BenchmarkInput(Struct, frozen=True):
    """A store to benchmark, with the settings for backing it up.

    - `db`: the value of `--db`.
    - `files`: the RocksDB directory inside `db`.
    - `region_map`: the value of `--region-map`.
    - `options`: the options of `bkctl backup` that select the data.
    - `regions`: the unencoded start and end keys of the key ranges to back up.
    - `end_ts`: the TSO as of which the store is backed up.
    - `start_ts`: the TSO at which an incremental backup starts, or None to measure none.
    """

    name: str
    db: Path
    files: Path
    region_map: str
    options: tuple[str, ...]
    regions: tuple[tuple[bytes, bytes], ...]
    end_ts: int
    start_ts: int | None
    is_raw: bool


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
    If the tool needs a private copy of the store, `prepare` must first create it there.
    """

    tool: str
    backup: str
    codec: str | None
    jobs: int
    run: Callable[[Path], ToolResult]
    prepare: Callable[[Path], None] = lambda folder: None

    def __str__(self) -> str:
        words = [self.tool, self.backup.replace("_", " "), self.codec or "", f"x{self.jobs}"]
        return " ".join(word for word in words if word)


def find_peers(wanted: Collection[str]) -> dict[str, Path | None]:
    """Return the paths of the tools that bkctl is benchmarked against, by name.

    The tools are refscan (a C++ reference implementation of the backup) and, if `wanted` has the
    measurement "copies", ldb and tar. The path of a tool that is not installed is None. Raise
    UsageError if $REFSCAN is set but is not an executable program.
    """
    named = os.environ.get("REFSCAN")
    if named and not shutil.which(named):
        raise UsageError(
            f"REFSCAN={named} is not an executable program. This environment variable names the "
            "refscan tool that bkctl is benchmarked against; correct it or unset it"
        )
    found = {REFSCAN: shutil.which(named or REFSCAN)}
    if COPIES in wanted:
        found |= {LDB: shutil.which(LDB), TAR: shutil.which(TAR) if shutil.which("zstd") else None}
    return {name: Path(path).absolute() if path else None for name, path in found.items()}


def contestants(
    subject: BenchmarkInput, codecs: Sequence[str], jobs: Sequence[int], peers: dict[str, Path]
) -> list[Contestant]:
    """Return every combination of tool, backup type, codec and worker count to run on a store."""
    found: list[Contestant] = []
    kinds = [FULL] if subject.start_ts is None else [FULL, INCREMENTAL, READ_ALL]
    for count in jobs:
        for codec in codecs:
            for kind in kinds:
                found.append(bkctl_backup(subject, kind, codec, count))
                if REFSCAN in peers and not subject.is_raw and kind != READ_ALL:
                    found.append(_refscan(peers[REFSCAN], subject, kind, codec, count))
        if LDB in peers:
            found.append(_ldb(peers[LDB], subject, count))
        if TAR in peers:
            found.append(_tar(peers[TAR], subject, count))
    return found


def bkctl_backup(subject: BenchmarkInput, kind: str, codec: str, jobs: int) -> Contestant:
    """Return a benchmark entry that runs `bkctl backup` with these settings."""
    command = ["backup", "--db", str(subject.db), *subject.options, "--progress", "none"]
    command += ["--end-ts", str(subject.end_ts), "--compression", codec, "--jobs", str(jobs)]
    if kind != FULL:
        command += ["--start-ts", str(subject.start_ts)]
    if kind == READ_ALL:
        command.append("--read-all")

    def run(folder: Path) -> ToolResult:
        paths = ["--storage", folder / REPOSITORY, "--work-dir", folder]
        try:
            measured = run_bkctl([*command, *paths], folder)
        except CommandFailedError as e:
            raise BkctlError(
                f"the benchmark stopped because {subject.name} cannot be backed up: "
                f"{_failure_reason(e)}"
            ) from None
        report = json.loads(measured.stdout)
        content = report["total_kvs"], report["total_bytes"], int(report["crc64xor"], 16)
        return ToolResult(BenchmarkRun.of(measured, report["seconds"]), report["size"], content)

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
        window = [str(start_ts), str(subject.end_ts)]
        command = [program, folder / _COPY, folder / "out", *window, jobs, codec]
        measured = run_measured(REFSCAN, command, folder, _REFSCAN_SETTINGS)
        try:
            kvs, plain_bytes, crc, size, seconds = measured.stdout.split()
            content = int(kvs), int(plain_bytes), int(crc)
            return ToolResult(BenchmarkRun.of(measured, float(seconds)), int(size), content)
        except ValueError:
            raise BkctlError(
                f"cannot parse the output of {REFSCAN}: it printed {measured.stdout[:80]!r}, not "
                "five numbers (key count, uncompressed bytes, checksum, output size and "
                "seconds); check that REFSCAN names the refscan program, or unset it"
            ) from None

    return Contestant(REFSCAN, kind, codec, jobs, run, partial(_copy_store, subject))


def _ldb(program: Path, subject: BenchmarkInput, jobs: int) -> Contestant:
    def run(folder: Path) -> ToolResult:
        out = folder / "out"
        command = [program, "backup", f"--db={folder / _COPY}", f"--backup_dir={out}"]
        measured = run_measured(LDB, [*command, f"--num_threads={jobs}"], folder)
        return ToolResult(BenchmarkRun.of(measured), _total_file_size(out), None)

    return Contestant(LDB, FULL, None, jobs, run, partial(_copy_store, subject))


def _tar(program: Path, subject: BenchmarkInput, jobs: int) -> Contestant:
    def run(folder: Path) -> ToolResult:
        out = folder / "store.tar.zst"
        zstd = f"--use-compress-program=zstd -q -T{jobs}"
        command = [program, "-C", subject.files, zstd, "-cf", out, "."]
        measured = run_measured(TAR, command, folder)
        return ToolResult(BenchmarkRun.of(measured), _total_file_size(out), None)

    return Contestant(TAR, FULL, None, jobs, run)


def _copy_store(subject: BenchmarkInput, folder: Path) -> None:
    """Create a writable copy of the RocksDB directory, and write its Region map next to it."""
    path = folder / _COPY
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


def _encoded(raw_key: bytes) -> str:
    return encode(raw_key).hex().upper() if raw_key else ""


def _total_file_size(path: Path) -> int:
    files = [path] if path.is_file() else path.rglob("*")
    return sum(file.stat().st_size for file in files if file.is_file())
