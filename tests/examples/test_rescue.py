"""Tests which platforms the single-file build for offline hosts supports, and that it works."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest
from packaging.markers import default_environment
from packaging.tags import sys_tags

from examples.rescue.pack import MINORS, platform
from tests.conftest import SampleStore
from tests.examples.packaged import there_and_back
from tests.support.oracles import ROOT


def test_the_platform_definitions_match_this_interpreter() -> None:
    here = {name: str(value) for name, value in default_environment().items()}
    told = platform(sys.version_info.minor, here["platform_machine"])
    exact = {"python_full_version", "implementation_version"}
    for name, value in told["marker_environment"].items():
        assert name in exact or here[name] == value
    tags = set(map(str, sys_tags()))
    assert tags.issuperset(told["compatible_tags"])
    assert {f"cp3{sys.version_info.minor}-none-any", "py3-none-any"} <= set(told["compatible_tags"])


def test_it_is_built_for_every_supported_python_version() -> None:
    named = metadata.metadata("bkctl").get_all("Classifier") or []
    minors = [text.rpartition("3.")[2] for text in named if "Python :: 3." in text]
    assert set(map(int, minors)) <= set(MINORS)


@pytest.fixture(scope="module")
def rescue() -> Path:
    """The file, if it is to be tested."""
    path = os.environ.get("BKCTL_RESCUE")
    if path is None:
        pytest.skip("needs `make rescue`, and BKCTL_RESCUE=dist/bkctl.pex")
    return (ROOT / path).resolve()


def test_the_file_backs_up_verifies_and_restores(
    rescue: Path, sample_store: SampleStore, tmp_path: Path
) -> None:
    """Without HOME, in another folder, from a store that its user only reads."""
    for arguments in there_and_back(sample_store.path, tmp_path / "repo", "restored"):
        done = subprocess.run(
            [str(rescue), *arguments],
            cwd=tmp_path,
            env={"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin", "PEX_ROOT": str(tmp_path)},
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, done.stderr
    assert (tmp_path / "restored" / "CURRENT").exists()
