"""Tests that the Dockerfile matches the project, and that the image built from it works."""

from __future__ import annotations

import os
import re
import subprocess
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from examples.rescue.pins import EXTRAS
from tests.conftest import SampleStore
from tests.examples.packaged import there_and_back
from tests.support.examples.yaml_files import load_yaml
from tests.support.oracles import ROOT

IMAGE = ROOT / "examples" / "image"
LINES = re.sub(r"\\\n\s*", "", (IMAGE / "Dockerfile").read_text()).splitlines()
STEPS = [line.partition(" ")[::2] for line in LINES if line and not line.startswith("#")]


def told(instruction: str) -> list[str]:
    return [what for name, what in STEPS if name == instruction]


def copied() -> list[tuple[str, str]]:
    """Return (source, target) for each project path that a COPY instruction puts in the image."""
    pairs = []
    for what in told("COPY"):
        *paths, target = what.split()
        if not paths[0].startswith("--from="):
            pairs += [(path, target) for path in paths]
    return pairs


def test_the_dockerfile_has_valid_instructions_and_a_tagged_base_image() -> None:
    known = {"FROM", "RUN", "COPY", "ENV", "USER", "WORKDIR", "ENTRYPOINT"}
    assert {name for name, _ in STEPS} == known
    assert STEPS[0][0] == "FROM"
    for base in told("FROM"):
        assert re.match(r"python:3\.\d+-slim-\w+( AS \w+)?$", base)


def test_copied_paths_exist_and_are_allowed_by_dockerignore() -> None:
    ignored, *let_through = (IMAGE / "Dockerfile.dockerignore").read_text().split()
    assert ignored == "*"
    allowed = [rule[1:] for rule in let_through if rule.startswith("!")]
    paths = [path for path, _ in copied()]
    for path in paths:
        assert (ROOT / path).exists(), path
    assert sorted(paths) == sorted(allowed)


def test_it_needs_no_root_and_starts_bkctl() -> None:
    assert re.match(r"[1-9]\d*:[1-9]\d*$", told("USER")[-1])
    assert told("ENTRYPOINT") == ['["bkctl"]']


def test_all_extras_are_installed_from_wheels(project: dict[str, Any]) -> None:
    wanted = set(project["optional-dependencies"]) - {"dev"}
    (install,) = [step for step in told("RUN") if "pip install" in step]
    assert "--only-binary :all:" in install
    (named,) = re.findall(r"/src\[([\w,]+)\]", install)
    assert set(named.split(",")) == set(EXTRAS) == wanted


def test_the_kubernetes_job_finds_its_script_in_it() -> None:
    job = load_yaml(ROOT / "examples" / "nightly" / "kubernetes.yaml")[-1]
    pod = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    (command,) = pod["containers"][0]["command"]
    folder, _, name = command.rpartition("/")
    assert (f"examples/nightly/{name}", f"{folder}/") in copied()


@pytest.fixture(scope="module")
def project() -> dict[str, Any]:
    found: dict[str, Any] = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    return found


Run = Callable[..., str]


@pytest.fixture
def run(sample_store: SampleStore, tmp_path: Path) -> Iterator[Run]:
    """Provide a function that runs commands in a container with /repo and a read-only /store."""
    image = os.environ["BKCTL_IMAGE"]

    def buildah(*arguments: str) -> str:
        done = subprocess.run(
            ["buildah", *arguments],
            env=os.environ | {"STORAGE_DRIVER": "vfs"},
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    (tmp_path / "repo").mkdir()
    os.chown(tmp_path / "repo", 1000, 1000)
    volumes = [f"--volume={sample_store.path}:/store:ro", f"--volume={tmp_path}/repo:/repo"]
    container = buildah("from", "--pull=never", image)
    try:
        yield lambda *command: buildah(
            "run", "--isolation=chroot", "--network=host", *volumes, container, "--", *command
        )
    finally:
        buildah("rm", container)


@pytest.mark.skipif(
    "BKCTL_IMAGE" not in os.environ,
    reason="needs tests/examples/build_image.sh, and BKCTL_IMAGE=bkctl",
)
def test_the_image_backs_up_verifies_and_restores(run: Run) -> None:
    """As a user that is not root."""
    assert run("id", "-u") == "1000"
    for arguments in there_and_back(Path("/store"), Path("/repo"), "restored"):
        run("bkctl", *arguments)
    run("test", "-e", "restored/CURRENT")
