"""Run the checks of a release in turn, and print one table of their results and durations.

    python -m tests.release release|long DIR

DIR gets each check's output and result. A check that has passed is not repeated, as long as the
files of `bkctl/` and the check's inputs are the same. The cluster tests and the sweep also continue
where they stopped, because they keep their progress in `$PROGRESS`, a directory for those inputs.
The exit code is 0 only if all have passed.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple

from rich.console import Console
from rich.table import Table


class Check(NamedTuple):
    """A shell command, and the environment variables without which it is skipped."""

    name: str
    command: str
    needs: tuple[str, ...] = ()
    skips_tests: bool = True
    """Whether the check can pass although some of its tests did not run."""


# The hosts run the single file that `make dist` has built. The TiUP tests need it.
_CLUSTER = (
    'make cluster-test BKCTL_CLUSTER_PASSED="$PROGRESS/passed" '
    'BKCTL_CLUSTER_HOST_FILE="$(ls -t dist/bkctl-*-$(uname -m) | sed 1q)"'
)
_OLDEST = 'BKCTL_CLUSTER_BIN="$OLDEST_BIN" BKCTL_CLUSTER_NEWER_BIN="$BKCTL_CLUSTER_BIN"'
_DIST = Check("dist", "make dist")
CHECKS = {
    "release": (
        Check("upstream", "make upstream", ("TIDB_GIT", "TIKV_GIT", "KVPROTO_GIT")),
        Check("sql-replay", "make sql-replay", ("BKCTL_CLUSTER_BIN",)),
        Check("jobs", "make jobs-test", ("BKCTL_CLUSTER_BIN",), skips_tests=False),
        Check("ci", ".ci/run"),
        _DIST,
    ),
    "long": (
        _DIST,
        Check("cluster", _CLUSTER, ("BKCTL_CLUSTER_BIN",)),
        Check("oldest-cluster", f"{_CLUSTER} {_OLDEST}", ("OLDEST_BIN",)),
        Check("corpus", "make corpus CORPUS='--share 0.2'", ("BKCTL_CLUSTER_BIN", "TIDB")),
        Check("scale", "make scale"),
        Check("sweep", 'make sweep SWEEP_DIR="$PROGRESS"'),
    ),
}


def fingerprint(source: Path, check: Check) -> str:
    """Return a hash of the files below `source`, committed or not, and of the check's inputs."""
    digest = hashlib.sha256(repr((check, list(map(os.getenv, check.needs)))).encode())
    for path in sorted(source.rglob("*")):
        if path.is_file() and "__pycache__" not in path.parts:
            digest.update(bytes(path.relative_to(source)))
            digest.update(hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()


def run_checks(checks: Sequence[Check], source: Path, work: Path) -> list[tuple[str, ...]]:
    """Run the checks that have not passed yet. Return all names, durations, results and details."""
    work.mkdir(parents=True, exist_ok=True)
    for check in checks:
        if _result(check, source, work)[0] in ("passed", "skipped"):
            continue
        log, stamp = work / f"{check.name}.log", work / f"{check.name}.passed"
        before = fingerprint(source, check)
        stamp.unlink(missing_ok=True)
        print(f"{check.command} > {log}", flush=True)
        progress = work.absolute() / f"{check.name}-{before[:12]}"
        progress.mkdir(exist_ok=True)
        env = os.environ | {"PROGRESS": str(progress)}
        start = time.monotonic()
        with log.open("wb") as out:
            if not subprocess.call(["sh", "-c", check.command], stdout=out, stderr=out, env=env):
                stamp.write_text(before)
        duration = timedelta(seconds=round(time.monotonic() - start))
        (work / f"{check.name}.duration").write_text(str(duration))
        print(f"{check.name}: {_result(check, source, work)[0]} after {duration}", flush=True)
    return [(each.name, _duration(each, work), *_result(each, source, work)) for each in checks]


def _duration(check: Check, work: Path) -> str:
    path = work / f"{check.name}.duration"
    return path.read_text() if path.exists() else ""


def _result(check: Check, source: Path, work: Path) -> tuple[str, str]:
    log, stamp = work / f"{check.name}.log", work / f"{check.name}.passed"
    if missing := [name for name in check.needs if not os.getenv(name)]:
        return "skipped", f"Set {' and '.join(missing)}."
    if not (stamp.exists() and log.exists()):
        return "failed", f"See {log}."
    if stamp.read_text() != fingerprint(source, check):
        return "outdated", "The source has changed since."
    lines = log.read_text(errors="replace").splitlines()
    not_run = "\n".join(line for line in lines if line.startswith("Not run: "))
    return "failed" if not_run and not check.skips_tests else "passed", not_run


def main() -> int:
    rows = run_checks(CHECKS[sys.argv[1]], Path("bkctl"), Path(sys.argv[2]))
    table = Table("Check", "Duration", "Result", "Details")
    for row in rows:
        table.add_row(*row)
    Console(markup=False).print(table)
    return int(any(result != "passed" for _, _, result, _ in rows))


if __name__ == "__main__":
    sys.exit(main())
