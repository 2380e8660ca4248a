"""`load.sh` adapts to what the version of TiDB supports."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import pytest

from bkctl.export.loading.load_script import load_data_statement, load_script
from bkctl.export.loading.schema_files import SchemaFiles
from bkctl.export.model.request import ExportRequest
from bkctl.storage.url import parse_storage
from tests.support.export.definitions import SHOP, foreign_key, table
from tests.tidb.made import column, name_of

CHECK = {"constraint_name": name_of("positive"), "expr_string": "`id` > 0", "state": 5}
CLIENT = r"""
case $(cat) in
  *'1 +'*) echo 1 ;;
  *@@GLOBAL*) [ -n "$1" ] || { echo 'ERROR 1193: Unknown system variable' >&2 && exit 1; } ;;
  SHOW*) [ "$1" != error ] && { [ -z "$1" ] || printf 'name\t%s\n' "$1"; } ;;
esac
"""
"""A client of a TiDB whose variables have the value in the first argument, or do not exist."""


def create_schema(directory: Path, setting: str, **more: Any) -> subprocess.CompletedProcess[str]:
    return run_script(directory, CLIENT, "--schema-only", "bash", "client.sh", setting, **more)


def run_script(
    directory: Path, client: str, *arguments: str, **more: Any
) -> subprocess.CompletedProcess[str]:
    schemas = SchemaFiles([SHOP], [table("t", **({"cache_table_status": 0} | more))])
    script = load_script(ExportRequest(parse_storage(str(directory))), schemas, {}, {})
    for name, text in (schemas.texts | {"load.sh": script, "client.sh": client}).items():
        (directory / name).write_text(text, "utf-8")
    command = ["bash", "load.sh", *arguments]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("setting", "code", "message"),
    [
        ("ON", 0, ""),
        ("OFF", 1, "Run SET GLOBAL tidb_enable_check_constraint = ON;"),
        ("", 8, "TiDB before 7.2 has no CHECK constraints"),
        ("error", 1, "a setting cannot be read"),
    ],
)
def test_check_constraints_stop_the_load_only_if_they_can_be_enabled(
    tmp_path: Path, setting: str, code: int, message: str
) -> None:
    done = create_schema(tmp_path, setting, constraint_info=[CHECK])
    assert (done.returncode, bool(done.stderr)) == (code, bool(message))
    assert message in done.stderr


def test_the_load_says_how_to_cache_a_table_again(tmp_path: Path) -> None:
    done = create_schema(tmp_path, "ON", cache_table_status=1)
    assert (done.returncode, "ALTER TABLE `shop`.`t` CACHE" in done.stderr) == (0, True)


@pytest.mark.parametrize("setting", ["ON", "OFF", ""])
def test_foreign_keys_that_tidb_will_not_enforce_are_reported(tmp_path: Path, setting: str) -> None:
    done = create_schema(tmp_path, setting, fk_info=[foreign_key("t") | {"version": 1}])
    assert done.returncode == (0 if setting == "ON" else 8)
    assert ("will not enforce the foreign keys" in done.stderr) == (setting != "ON")


def answering(probe: str, count: str) -> str:
    """Return a client with the given answers to the first query, and to a count of rows."""
    return f"case $(cat) in *'1 +'*) printf '{probe}' ;; *COUNT*) printf '{count}' ;; esac"


@pytest.mark.parametrize(
    ("probe", "count"), [("| 1 |", r"0\t0"), ("", r"0\t0"), ("1", "0"), ("1", r"+--+\n0\t0")]
)
def test_an_answer_of_another_form_is_an_error(tmp_path: Path, probe: str, count: str) -> None:
    done = run_script(tmp_path, answering(probe, count), "bash", "client.sh")
    assert (done.returncode, done.stdout) == (1, "")
    assert "option file" in done.stderr


@pytest.mark.parametrize("name", ["damaged-rows.txt", "left-out-tables.txt"])
def test_the_load_of_a_partial_export_is_partial(tmp_path: Path, name: str) -> None:
    arguments = answering("1", r"0\t0"), "bash", "client.sh"
    assert run_script(tmp_path, *arguments).returncode == 0
    (tmp_path / name).touch()
    done = run_script(tmp_path, *arguments)
    assert (done.returncode, name in done.stderr) == (8, True)


def test_tidb_receives_a_bit_value_as_a_number() -> None:
    bits = table("t", cols=[column(1, "id", 515, 8), column(2, "v", kind=16)])
    assert load_data_statement(bits, "f", is_tidb=True).endswith(
        "(`id`, @c2)\nSET `v` = CAST(CONV(HEX(@c2), 16, 10) AS UNSIGNED)"
    )
