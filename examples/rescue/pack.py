"""Package bkctl and all its extras as one file for hosts without network access (`make rescue`).

The file is a PEX. It contains the wheels for each supported CPython version on one CPU
architecture, and selects an installed interpreter when it first runs.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from packaging.tags import compatible_tags, cpython_tags

ROOT = Path(__file__).resolve().parents[2]
EXTRAS = "s3,azure,dask,cluster,topology,export"
MINORS = (10, 11, 12, 13, 14)
"""The minor versions of Python 3 that the file supports by default."""
GLIBC = 28
"""The file requires glibc 2.28 or later, because the newest wheels do."""


def platform(minor: int, machine: str) -> dict[str, Any]:
    """Return the platform description that `pex` needs for Python 3.`minor` on Linux."""
    version = (3, minor)
    linux = [f"manylinux_2_{glibc}_{machine}" for glibc in range(GLIBC, 16, -1)]
    linux += [f"manylinux2014_{machine}"]
    tags = [
        *cpython_tags(version, platforms=linux),
        *compatible_tags(version, f"cp3{minor}", linux),
    ]
    return {
        "marker_environment": {
            "implementation_name": "cpython",
            "implementation_version": f"3.{minor}.0",
            "os_name": "posix",
            "platform_machine": machine,
            "platform_python_implementation": "CPython",
            "platform_system": "Linux",
            "python_full_version": f"3.{minor}.0",
            "python_version": f"3.{minor}",
            "sys_platform": "linux",
        },
        "compatible_tags": [str(tag) for tag in tags],
    }


def command(machine: str, minors: Sequence[int], target: Path) -> list[str]:
    """Return the `pex` command line that builds the file."""
    platforms = [json.dumps(platform(minor, machine)) for minor in minors]
    return [
        *(sys.executable, "-m", "pex", f"{ROOT}[{EXTRAS}]", "--script", "bkctl"),
        *("--pip-version", "26.2.1", "--use-pip-config"),
        *(f"--complete-platform={text}" for text in platforms),
        # The PEX installs a virtual environment, whose interpreter starts the worker processes.
        *("--venv", "--sh-boot"),
        *("--output-file", str(target)),
    ]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("machine", choices=("x86_64", "aarch64"))
    parser.add_argument("target", type=Path)
    parser.add_argument("--minor", type=int, action="append", help="only for Python 3.MINOR")
    given = parser.parse_args()
    given.target.parent.mkdir(exist_ok=True)
    sys.exit(subprocess.call(command(given.machine, given.minor or MINORS, given.target)))
