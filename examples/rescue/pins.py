"""Define what the single file contains, and where its lock files are."""

from __future__ import annotations

from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]

PYTHON = "3.13"
GLIBC_MINOR = 17
"""Only packages that run on this version of glibc 2 are selected."""
MACHINES = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
"""The output of `uname -m`, and conda's name for that platform."""
CHANNEL = "conda-forge"
EXTRAS = ("s3", "azure", "dask", "cluster", "topology", "export")


def conda_lock(machine: str) -> Path:
    """Return the file that has the SHA-256 and the path in the channel of each conda package."""
    return HERE / "locks" / f"conda-{machine}.txt"


def wheel_lock(machine: str) -> Path:
    """Return the requirements file that has the version and the hashes of each wheel."""
    return HERE / "locks" / f"wheels-{machine}.txt"


def entries(lock: Path) -> list[list[str]]:
    """Return the words of each line of a lock file, without the comments."""
    return [line.split() for line in lock.read_text().splitlines() if not line.startswith("#")]


def wheel_options(machine: str) -> list[str]:
    """Return the options with which uv selects the wheels for `machine`."""
    return [
        f"--python-version={PYTHON}",
        f"--python-platform={machine}-manylinux_2_{GLIBC_MINOR}",
        *("--only-binary=:all:", "--system-certs", "--no-python-downloads", "--quiet"),
    ]
