"""Run one command and measure its wall-clock time, CPU time and peak memory."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec import Struct

from bkctl.errors import BkctlError
from bkctl.process import interrupts

_GAUGE = Path(__file__).with_name("gauge.py")


class Measured(Struct, frozen=True):
    """The resource usage and standard output of a command that succeeded.

    `wall` is the elapsed time and `cpu` the CPU time of all its processes, both in seconds. `peak`
    is the peak memory of the largest process in bytes; values below 10 MiB cannot be measured.
    """

    wall: float
    cpu: float
    peak: int
    stdout: str


class CommandFailedError(BkctlError):
    """A measured command failed. `code` is its exit code, or the negated signal number.

    `reason` is the last line that the command wrote to stderr.
    """

    def __init__(self, name: str, code: int, stdout: str, stderr: str) -> None:
        lines = stderr.strip().splitlines()
        self.code, self.stdout = code, stdout
        self.reason = (
            lines[-1].strip().removeprefix("bkctl: ") if lines else "it printed no error message"
        )
        how = f"signal {-code}" if code < 0 else f"exit code {code}"
        super().__init__(f"{name} ended with {how}: {self.reason}")


def run_bkctl(
    arguments: Sequence[object],
    folder: Path,
    program: Path | None = None,
    variables: Mapping[str, str] | None = None,
) -> Measured:
    """Measure a bkctl command, which runs with `--json` and without the user's configuration.

    `program` is another bkctl executable to run instead of this one.
    """
    config = folder / "empty.toml"
    config.touch()
    start = [sys.executable, "-m", "bkctl"] if program is None else [program]
    command = [*start, *arguments, "--json", "--config", config]
    return run_measured(f"bkctl {arguments[0]}", command, folder, variables)


def run_measured(
    name: str, command: Sequence[object], folder: Path, variables: Mapping[str, str] | None = None
) -> Measured:
    """Run a command without the BKCTL_* environment variables, and return its resource usage.

    `name` identifies the command in error messages, and `folder` holds a temporary file.
    `variables` are added to the environment. Raises CommandFailedError if the command fails. No
    process of the command outlives the call.
    """
    result = folder / "measured.json"
    # Python runs isolated and without site-packages, because imported modules would count toward
    # the command's peak memory.
    gauge = [sys.executable, "-I", "-S", str(_GAUGE), str(result), *map(str, command)]
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("BKCTL_")}
    process = subprocess.Popen(
        gauge,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        errors="replace",
        env={**inherited, **(variables or {})},
    )
    try:
        stdout, stderr = process.communicate()
    except BaseException:
        with interrupts.handled_by(lambda signum, frame: None):
            process.terminate()
            process.communicate()
        raise
    if not result.exists():
        raise CommandFailedError(name, process.returncode, stdout, stderr)
    measured = json.loads(result.read_bytes())
    result.unlink()
    if measured["code"] != 0:
        raise CommandFailedError(name, measured["code"], stdout, stderr)
    return Measured(measured["seconds"], measured["cpu"], measured["peak"], stdout)
