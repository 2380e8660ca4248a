"""Tests the lock files of the single file, and that a built file works."""

from __future__ import annotations

import os
import re
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from bkctl import __version__
from bkctl.process.host.single_file import read_single_file
from examples.rescue import pins
from tests.conftest import SampleStore
from tests.examples.packaged import there_and_back
from tests.support.oracles import ROOT


@pytest.mark.parametrize("machine", pins.MACHINES)
def test_the_lock_satisfies_the_project_with_all_extras(machine: str) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    assert set(pins.EXTRAS) == set(extras) - {"dev"}
    locked = dict(words[0].split("==") for words in pins.entries(pins.wheel_lock(machine)))
    environment = {"python_version": pins.PYTHON, "platform_machine": machine}
    texts = [*project["dependencies"], *(text for name in pins.EXTRAS for text in extras[name])]
    for wanted in map(Requirement, texts):
        if wanted.name != "bkctl" and (not wanted.marker or wanted.marker.evaluate(environment)):
            version = locked.get(canonicalize_name(wanted.name))
            assert version, f"{wanted} is missing: run `make single-file-lock`"
            assert version in wanted.specifier, f"{wanted}: run `make single-file-lock`"
    assert f"Programming Language :: Python :: {pins.PYTHON}" in project["classifiers"]


@pytest.mark.parametrize("machine", pins.MACHINES)
def test_every_package_has_a_hash_and_no_host(machine: str) -> None:
    for words in pins.entries(pins.wheel_lock(machine)):
        assert re.fullmatch(r"[\w-]+==[\w.]+( --hash=sha256:[0-9a-f]{64})+", " ".join(words))
    for words in pins.entries(pins.conda_lock(machine)):
        assert re.fullmatch(rf"[0-9a-f]{{64}} {pins.MACHINES[machine]}/[\w.-]+", " ".join(words))


class Built:
    """A built file, which runs without HOME and with PYTHON* variables that would break Python."""

    def __init__(self, path: Path, folder: Path) -> None:
        self.path, self.folder = path, folder
        self.home = folder / "un packed" / f"{__version__}-{read_single_file(path).build}"
        self.environment = {
            "PATH": "/usr/bin:/bin",
            "BKCTL_UNPACK_DIR": str(self.home.parent),
            "PYTHONHOME": "/nowhere",
            "PYTHONIOENCODING": "unknown",
            "PYTHONTZPATH": "",
        }

    def run(self, *command: str | Path) -> str:
        done = subprocess.run(
            command, cwd=self.folder, env=self.environment, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr
        return done.stdout


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Built:
    path = os.environ.get("BKCTL_RESCUE")
    if path is None:
        pytest.skip("needs `make single-file`, and BKCTL_RESCUE=dist/bkctl-VERSION-MACHINE")
    built = Built((ROOT / path).resolve(), tmp_path_factory.mktemp("single"))
    assert __version__ in built.run(built.path, "--version")
    return built


def test_the_file_backs_up_verifies_and_restores(built: Built, sample_store: SampleStore) -> None:
    for arguments in there_and_back(sample_store.path, built.folder / "repo", "restored"):
        built.run(built.path, *arguments)
    assert (built.folder / "restored" / "CURRENT").exists()


INSPECTION = """
import fcntl, importlib, pkgutil, subprocess, sys, zoneinfo
import bkctl, bkctl.security, pyarrow.parquet
for module in pkgutil.walk_packages(bkctl.__path__, "bkctl."):
    importlib.import_module(module.name)
assert bkctl.security.Tls().context().get_ca_certs()
zoneinfo.reset_tzpath([])
zoneinfo.ZoneInfo("Asia/Shanghai")
subprocess.run([sys.executable, "-c", "import msgspec"], check=True)
try:
    fcntl.flock(open(sys.prefix + "/lock"), fcntl.LOCK_EX | fcntl.LOCK_NB)
except BlockingIOError:
    print(open("/proc/self/maps").read())
"""


def test_the_file_has_all_that_bkctl_needs_except_glibc(built: Built) -> None:
    maps = built.run(built.home / "bin/python", "-c", INSPECTION)
    libraries = set(map(Path, re.findall(r" (/.*\.so[.\d]*)$", maps, re.MULTILINE)))
    of_host = {path.name for path in libraries if not path.is_relative_to(built.home)}
    assert any(name.startswith("libc") for name in of_host)
    glibc = r"(ld|lib(c|m|dl|rt|util|pthread|resolv|nss_\w+))[-.].*"
    others = [name for name in of_host if not re.fullmatch(glibc, name)]
    # AsyncSSH offers one more kind of message authentication if the host has Nettle.
    assert all(name.startswith("libnettle.") for name in others), others
    assert (built.home / "licenses/python").is_dir()
