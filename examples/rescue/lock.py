"""Pin the newest packages that fit the single file (`make single-file-lock`)."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tomllib

import rattler

from examples.rescue import pins

HEADING = "# Written by `make single-file-lock`."
USED = {
    *("python", "bzip2", "libexpat", "libffi", "libgcc", "liblzma"),
    *("libmpdec", "libsqlite", "libstdcxx", "libuuid", "libzlib", "openssl"),
}
"""The conda packages to include. Python's other dependencies serve modules that are left out."""


def conda_packages(machine: str) -> list[str]:
    """Return the lines of the conda lock file."""
    host = {"__glibc": f"2.{pins.GLIBC_MINOR}", "__linux": "3.10", "__unix": "0"}
    virtual = [
        rattler.GenericVirtualPackage(
            rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0")
        )
        for name, version in host.items()
    ]
    solving = rattler.solve(
        [pins.CHANNEL],
        [f"python {pins.PYTHON}.* *_cp{pins.PYTHON.replace('.', '')}", "libstdcxx"],
        constraints=["icu <0"],  # select a build of SQLite without these 35 MB
        platforms=[pins.MACHINES[machine], "noarch"],
        virtual_packages=virtual,
    )
    records = sorted(asyncio.run(solving), key=lambda record: record.file_name)
    return [
        f"{record.sha256.hex()} {record.subdir}/{record.file_name}"
        for record in records
        if record.name.normalized in USED
    ]


def wheels(machine: str) -> list[str]:
    """Return the lines of the requirements file."""
    resolved = subprocess.check_output(
        [
            *(sys.executable, "-m", "uv", "pip", "compile", "pyproject.toml", "-"),
            *(f"--extra={extra}" for extra in pins.EXTRAS),
            *(option for option in pins.wheel_options(machine) if option != "--quiet"),
            "--format=pylock.toml",
        ],
        input="tzdata",  # for hosts without time zone files
        cwd=pins.ROOT,
        text=True,
    )
    return [
        f"{package['name']}=={package['version']}"
        + "".join(f" --hash=sha256:{wheel['hashes']['sha256']}" for wheel in package["wheels"])
        for package in tomllib.loads(resolved)["packages"]
    ]


if __name__ == "__main__":
    for each in pins.MACHINES:
        pins.conda_lock(each).write_text("\n".join([HEADING, *conda_packages(each), ""]))
        pins.wheel_lock(each).write_text("\n".join([HEADING, *wheels(each), ""]))
