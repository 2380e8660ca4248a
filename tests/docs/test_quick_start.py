"""Runs the README's quick start and the page for a single store, and compares their output."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from examples.make_shop import make_shop
from tests.docs.blocks import blocks_of, cron_commands
from tests.docs.host import Host
from tests.storage.servers import gcs_server
from tests.support.console import bkctl
from tests.support.oracles import ROOT

_README = (ROOT / "README.md").read_text("utf-8")
_SINGLE_STORE = (ROOT / "docs/single-store.md").read_text("utf-8")
_ON_THE_DEMO, _ON_TIUP = re.findall(r"(?ms)^### On (?:the demo|a TiUP).*?(?=^##)", _README)

# A shell block, and the excerpt of its output if one follows directly.
_EXAMPLE = re.compile(r"(?ms)^```sh\n(.*?)^```\n(?:\n```text\n(.*?)^```$)?")
_DURATION_AND_SPEED = re.compile(r" in \d[\d.hms]*(?: \(.*/s\))?$", re.M)
_ACTIVATE = ". .venv/bin/activate\n"


def is_excerpt(shown: str, output: str) -> bool:
    """Return whether `output` has the lines `shown`, in which `[...]` stands for any text."""
    # The padding of a table's columns depends on the terminal's width.
    shown, output = (re.sub("  +", "  ", _DURATION_AND_SPEED.sub("", e)) for e in (shown, output))
    pattern = ".*".join(map(re.escape, shown.split("[...]")))
    return re.search(f"^{pattern}", output, re.M | re.S) is not None


def follow(text: str, run: Callable[[str], str]) -> str:
    """Run the shell blocks in `text`, compare the output that it shows, and return all output."""
    outputs = []
    for commands, shown in _EXAMPLE.findall(text):
        output = run(commands)
        assert "warning:" not in output
        assert is_excerpt(shown, output), f"{commands}\n{output}"
        outputs.append(output)
    return "".join(outputs)


@pytest.fixture
def in_checkout(tmp_path: Path) -> Iterator[Callable[[str], str]]:
    """A function that runs commands in the checkout ~/bkctl, with cron's PATH and a GCS bucket."""
    checkout = tmp_path / "bkctl"
    checkout.mkdir()
    (checkout / "examples").symlink_to(ROOT / "examples")
    (checkout / ".venv").symlink_to(sys.prefix)
    with gcs_server() as endpoint:
        variables = {
            "HOME": str(tmp_path),
            "PATH": "/usr/bin:/bin",
            "PYTHONPATH": str(ROOT),
            "TMPDIR": str(tmp_path),
            "STORAGE_EMULATOR_HOST": endpoint.removeprefix("http://"),
        }

        def run(commands: str) -> str:
            done = subprocess.run(
                ["sh", "-e", "-c", commands],
                cwd=checkout,
                env=variables,
                capture_output=True,
                text=True,
                timeout=600,
            )
            assert done.returncode == 0, f"{commands}\n{done.stdout}\n{done.stderr}"
            return done.stdout + done.stderr

        yield run


@pytest.mark.thorough
def test_the_quick_start_works_right_after_the_demo(in_checkout: Callable[[str], str]) -> None:
    in_checkout('PATH="$PWD/.venv/bin:$PATH" sh examples/demo.sh')
    assert _EXAMPLE.findall(_ON_THE_DEMO)[0][0].startswith(_ACTIVATE)
    follow(_ON_THE_DEMO, lambda commands: in_checkout(_ACTIVATE + commands))
    into_directory, into_bucket = cron_commands(_ON_THE_DEMO)
    for line in (into_directory, into_bucket) * 2:
        assert in_checkout(f"cd; {line}") == ""
    for storage, chains in (("demo/repo", 2), ("gcs://bucket/backups", 1)):
        listed = in_checkout(f".venv/bin/bkctl list --storage {storage}")
        assert re.findall(r"Z-(full|incr) +complete", listed) == ["full", "incr"] * chains


@pytest.mark.thorough
def test_the_quick_start_works_on_a_tiup_cluster(tmp_path: Path) -> None:
    with Host(tmp_path) as host:
        output = follow(_ON_TIUP, host.output_of)
        assert re.findall(r"Z-(full|incr): published", output) == ["full", "incr"]
        assert re.search(r"cluster \d+: restored", output)
        (nightly,) = cron_commands(_ON_TIUP)
        assert host.output_of(nightly) == ""
    assert len(list(tmp_path.glob("srv/backups/*/backupmeta"))) == 3


def test_the_quick_start_has_every_block_of_the_readme_that_can_run() -> None:
    runnable = [each.text for each in blocks_of(ROOT / "README.md") if not each.why_not]
    assert runnable == [commands for commands, _ in _EXAMPLE.findall(_ON_THE_DEMO + _ON_TIUP)]
    assert cron_commands(_README) == cron_commands(_ON_THE_DEMO + _ON_TIUP)


@pytest.mark.thorough
def test_a_single_store_is_backed_up_and_scheduled(tmp_path: Path) -> None:
    with Host(tmp_path) as host:
        assert follow(_SINGLE_STORE, host.output_of).count(": published") == 2
        into_directory, into_bucket, *upkeep = cron_commands(_SINGLE_STORE)
        assert len(upkeep) == 4
        for line in (into_directory, into_bucket, *upkeep):
            assert host.output_of(line.removeprefix("/usr/local/bin/")) == ""
        for storage in ("/srv/backups", "gcs://bucket/backups"):
            assert "total: 1 complete backup" in host.output_of(f"bkctl list --storage {storage}")


@pytest.mark.usefixtures("at_once")
def test_a_store_that_leads_no_region_behaves_as_its_page_says(tmp_path: Path) -> None:
    make_shop(tmp_path / "store")
    file = tmp_path / "store.regions.json"
    region_map = json.loads(file.read_text())
    for region in region_map["regions"]:
        region["leader"] = {"id": region["id"] + 100, "store_id": 4}
        region["peers"].append(region["leader"])
    file.write_text(json.dumps(region_map))
    store = (f"--db={tmp_path / 'store'}", f"--region-map={file}")
    (shown,) = re.findall(r"(?ms)^```text\n(total: 0 ranges.*?)^```", _SINGLE_STORE)
    assert is_excerpt(shown, bkctl("ranges", *store).stdout)
    backup = ("backup", *store, f"--storage={tmp_path / 'backups'}")
    assert bkctl(*backup).code == 3
    assert bkctl(*backup, "--allow-gaps").code == 0


@pytest.mark.parametrize(
    ("shown", "matches"),
    [
        ("a: published\n[...]\n  data    5 keys in 0s (1.0 KiB/s)\n", True),
        ("a: published\n  data    5 keys in 0s (1.0 KiB/s)\n", False),
        ("  data    6 keys in 0s (1.0 KiB/s)\n", False),
        ("published\n", False),
    ],
)
def test_an_excerpt_may_differ_only_in_its_cuts_and_times(shown: str, matches: bool) -> None:
    output = "a: published\n  where   /backups\n  data    5 keys in 2s (9 B/s)\n  files   1\n"
    assert is_excerpt(shown, output) == matches
