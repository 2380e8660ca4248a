"""The demo runs as written, and so do the commands that it suggests at the end."""

from __future__ import annotations

import csv
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from examples import real_cluster
from examples.make_shop import main
from tests.support.oracles import ROOT
from tests.support.real_stores import sql_moments


@pytest.mark.thorough
def test_the_demo_and_its_suggested_commands_work(tmp_path: Path) -> None:
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    env = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    warnings: list[str] = []

    def run(*command: str) -> str:
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        warnings.extend(re.findall("warning: .*", done.stderr))
        return done.stdout

    (tmp_path / "demo" / "real").mkdir(parents=True)  # as an earlier run leaves it
    tour, _, suggestions = run("sh", "examples/demo.sh").partition("What to try next")
    assert [line.split()[1] for line in tour.splitlines() if line.split()[:1] == ["status"]] == [
        "new",
        "shipped",
    ]
    assert re.findall(r"-(full|incr): published", tour) == ["full", "incr", "full"]
    assert re.findall(r"(tikv\d): damaged", tour) == ["tikv1", "tikv2", "tikv3"]
    assert "No data is lost." in tour
    assert tour.count("rows, the same as in TiDB") == 6
    before = next(each for each in sql_moments() if each["label"] == "before_accident")
    assert re.findall(r"SET `price` = (\S+) WHERE `id` = (\d+)", tour) == [
        (price, id) for id, _, price in before["tables"]["shop.products"]["rows"]
    ]

    (payments,) = tmp_path.glob("demo/real/rows/shop.payments.*.csv")
    payments.write_text(payments.read_text().replace("10000", "10001"))
    with pytest.raises(SystemExit, match="payments: 1 missing and 1 unexpected"):
        real_cluster.compare(tmp_path / "demo" / "real")

    commands = [line for line in suggestions.splitlines() if line.startswith("    bkctl ")]
    assert len(commands) == 4
    for command in commands:
        run(*shlex.split(command))
    # Only the backup of the damaged stores warns.
    staged = r"warning: (store 5 was not read|(store )?demo/real/stores/tikv[12]\b)"
    assert [bool(re.match(staged, each)) for each in warnings] == [True] * 3, warnings
    (exported,) = (tmp_path / "demo" / "export").glob("shop.orders.*.csv")
    rows = list(csv.DictReader(exported.read_text().splitlines()))
    assert [int(row["id"]) for row in rows] == list(range(6, 1001))
    shipped = [int(row["id"]) for row in rows if row["status"] == "shipped"]
    assert shipped == list(range(25, 1001, 25))


def test_an_existing_directory_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([str(tmp_path)]) == 2
    assert "already exists" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []
