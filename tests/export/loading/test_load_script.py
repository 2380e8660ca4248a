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
from tests.export.loading.test_schema_files import SHOP, foreign_key, table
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
    schemas = SchemaFiles([SHOP], [table("t", **({"cache_table_status": 0} | more))])
    script = load_script(ExportRequest(parse_storage(str(directory))), schemas, {}, {})
    for name, text in (schemas.texts | {"load.sh": script, "client.sh": CLIENT}).items():
        (directory / name).write_text(text, "utf-8")
    command = ["bash", "load.sh", "--schema-only", "bash", "client.sh", setting]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("setting", "code", "message"),
    [
        ("ON", 0, ""),
        ("OFF", 1, "Run SET GLOBAL tidb_enable_check_constraint = ON;"),
        ("", 0, "warning: TiDB before 7.2 has no CHECK constraints"),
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
    assert done.returncode == 0
    assert ("will not enforce the foreign keys" in done.stderr) == (setting != "ON")


def test_tidb_receives_a_bit_value_as_a_number() -> None:
    bits = table("t", cols=[column(1, "id", 515, 8), column(2, "v", kind=16)])
    assert load_data_statement(bits, "f", is_tidb=True).endswith(
        "(`id`, @c2)\nSET `v` = CAST(CONV(HEX(@c2), 16, 10) AS UNSIGNED)"
    )
