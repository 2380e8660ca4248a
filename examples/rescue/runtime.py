"""Lay out CPython and the locked wheels for one architecture, without running any of them."""

from __future__ import annotations

import asyncio
import hashlib
import json
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path

import rattler
from rattler.package_streaming import download_to_path, extract

from examples.rescue import libraries, pins

STDLIB = f"lib/python{pins.PYTHON}"
SITE = f"{STDLIB}/site-packages"

UNUSED_IN_STDLIB = (
    *("config-*", "curses", "dbm", "ensurepip", "idlelib", "pydoc_data"),
    *("test", "tkinter", "turtle*", "venv", "site-packages/*", "**/__pycache__"),
    *(f"lib-dynload/{name}*" for name in ("_curses", "_dbm", "_tkinter")),
    *(f"lib-dynload/{name}*" for name in ("readline", "_test", "_ctypes_test", "xx")),
)
UNUSED_IN_WHEELS = (
    *("bin", ".lock", "*.dist-info/RECORD", "**/*.pyi", "**/*.pyx", "**/*.pxd", "**/*.pxi"),
    *("numpy/**/tests", "numpy/_core/include", "numpy/**/*.a", "tornado/test"),
    *("pyarrow/tests", "pyarrow/include", "pyarrow/src", "pyarrow/*flight*"),
    *("pyarrow/libarrow_python*.so", "pyarrow/libarrow_python*.so.*.*"),  # copies
    *("dask/**/tests", "zstandard/_cffi*"),
)


def conda_packages(machine: str, cache: Path) -> dict[str, Path]:
    """Return the directory of each locked conda package by name, after fetching missing ones."""
    base = rattler.Channel(pins.CHANNEL).base_url.rstrip("/")
    packages = {}
    for sha256, path in pins.entries(pins.conda_lock(machine)):
        name = Path(path).name
        packages[name.rsplit("-", 2)[0]] = folder = cache / sha256
        if folder.exists():
            continue
        with tempfile.TemporaryDirectory(dir=cache) as temporary:
            file, files = Path(temporary, name), Path(temporary, "files")
            asyncio.run(download_to_path(rattler.Client.default_client(), f"{base}/{path}", file))
            if hashlib.sha256(file.read_bytes()).hexdigest() != sha256:
                raise SystemExit(f"{path} does not have the SHA-256 in {pins.conda_lock(machine)}")
            extract(file, files)
            _remove_build_prefix(files)
            files.rename(folder)
    return packages


def _remove_build_prefix(package: Path) -> None:
    """Keep programs from reading files, such as OpenSSL's configuration, where they were built."""
    for entry in json.loads((package / "info/paths.json").read_text())["paths"]:
        if not (prefix := entry.get("prefix_placeholder", "").encode()):
            continue
        path = package / entry["_path"]
        data = path.read_bytes()
        if entry["file_mode"] == "binary":
            for text in set(re.findall(re.escape(prefix) + rb"[^\0]*\0", data)):
                shorter = text.replace(prefix, b"/nonexistent")
                data = data.replace(text, shorter.ljust(len(text), b"\0"))
        else:
            data = data.replace(prefix, b"/nonexistent")
        path.write_bytes(data)


def _remove(folder: Path, patterns: Iterable[str]) -> None:
    for pattern in patterns:
        for path in list(folder.glob(pattern)):
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()


def lay_out(machine: str, tree: Path, cache: Path) -> int:
    """Create the directory `tree`, and return the minor version of glibc 2 that it needs."""
    packages = conda_packages(machine, cache)
    shutil.copytree(packages["python"] / STDLIB, tree / STDLIB)
    _remove(tree / STDLIB, UNUSED_IN_STDLIB)
    # The interpreter has this name so that `top` and `pgrep` show bkctl.
    (tree / "libexec").mkdir()
    shutil.copy(packages["python"] / f"bin/python{pins.PYTHON}", tree / "libexec/bkctl")
    subprocess.run(
        [
            *(sys.executable, "-m", "uv", "pip", "install", *pins.wheel_options(machine)),
            *("--require-hashes", "--no-deps", "--no-installer-metadata", "--link-mode=copy"),
            *(f"--python={sys.executable}", f"--target={tree / SITE}"),
            f"--requirements={pins.wheel_lock(machine)}",
        ],
        check=True,
    )
    _remove(tree / SITE, UNUSED_IN_WHEELS)
    _add_licenses(machine, tree / "licenses", packages)
    available = {path.name: path for each in packages.values() for path in each.glob("lib/*.so*")}
    return libraries.complete(tree, available)


def _add_licenses(machine: str, folder: Path, packages: dict[str, Path]) -> None:
    lines = [f"Packages from {pins.CHANNEL}, whose license texts are in this directory:"]
    for name, package in packages.items():
        index = json.loads((package / "info/index.json").read_text())
        lines.append(f"  {name} {index['version']} {index['build']}: {index['license']}")
        texts = [*package.glob("info/licenses"), *package.glob("share/licenses")]
        if not texts and index["license"] != "blessing":  # SQLite is in the public domain
            raise SystemExit(f"the package {name} contains no license text")
        for each in texts:
            shutil.copytree(each, folder / name, dirs_exist_ok=True)
    lines.append(f"Wheels, whose licenses are in {SITE}/*.dist-info:")
    lines += [f"  {words[0]}" for words in pins.entries(pins.wheel_lock(machine))]
    (folder / "README").write_text("\n".join([*lines, ""]))
