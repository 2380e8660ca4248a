"""`load.sh` computes generated values in the time zone that reproduces those of the backup."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from bkctl.export.sources import zone_samples
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.storage.local import LocalStorage
from bkctl.tidb.tablecodec import part_of
from tests.export.exported import QUIET, export
from tests.export.mariadb import Server
from tests.export.recipes import run
from tests.export.tidb_server import running_tidb
from tests.support.console import bkctl
from tests.tidb.made import Json, column, index, index_key, name_of, number, row_key, row_v2
from tests.tidb.stores import opened

ROWS = 6000
LOAD = "bash /srv/saved/load.sh {} mysql --host 10.0.0.2 --port 4000 --user root"
WRITERS = {"utc": [0], "east": [480], "india": [330], "mixed": [0, 0, 0, -420], "stored": [-300]}
"""The offsets, in minutes, of the sessions that take turns to write each table."""


def packed(moment: datetime) -> int:
    day = (moment.year * 13 + moment.month) << 5 | moment.day
    return (day << 17 | moment.hour << 12 | moment.minute << 6 | moment.second) << 24


def typed(column_id: int, name: str, kind: int, **more: object) -> Json:
    made = column(column_id, name, kind=kind) | {"default": None} | more
    made["type"] |= {"Charset": "binary", "Collate": "binary", "Flen": 19}
    return made


@pytest.fixture(scope="module")
def repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("zones")
    store, tidb = opened(folder / "store")
    by_day = index(1, "by_day") | {"idx_cols": [{"name": name_of("day"), "offset": 2}]}
    with store:
        tidb.create_database("shop")
        for name, offsets in WRITERS.items():
            is_stored = name == "stored"
            day = typed(
                3, "day", 10, generated_expr_string="date(`at`)", generated_stored=is_stored
            )
            columns = [column(1, "id", 515, 8), typed(2, "at", 7), day]
            more = {"index_info": None if is_stored else [by_day], "cache_table_status": 0}
            table = tidb.create_table("shop", name, cols=columns, max_col_id=3, **more)["id"]
            for row in range(ROWS):
                at = datetime(2026, 3, 1) + timedelta(seconds=37 * row)
                local = at + timedelta(minutes=offsets[row % len(offsets)])
                date = packed(local.replace(hour=0, minute=0, second=0))
                values = {2: packed(at)} | ({3: date} if is_stored else {})
                cells = {each: value.to_bytes(8, "little") for each, value in values.items()}
                tidb.put(row_key(table, number(row)), row_v2({**cells}))
                if not is_stored:
                    key = b"\4" + date.to_bytes(8, "big") + b"\3" + number(row)
                    tidb.put(index_key(table, 1, key), b"0")
        end = tidb.mark()
    source = "--db", folder / "store", "--region-map", "none", "--end-ts", end
    assert bkctl("backup", *source, "--storage", folder / "repository", *QUIET).code == 0
    return folder / "repository"


@pytest.fixture(scope="module")
def tidb() -> Iterator[Server]:
    with running_tidb() as server:
        yield server


def check_in(server: Server, table: str, zone: str) -> None:
    """Assert that the stored days are those of a session in `zone`."""
    local = f"DATE(CONVERT_TZ(at, '+00:00', '{zone}'))"
    wanted = server.rows(f"SELECT {local}, id FROM shop.{table} USE INDEX () ORDER BY id")
    hint = "" if table == "stored" else "FORCE INDEX (by_day)"
    assert len(wanted) == ROWS
    assert server.rows(f"SELECT day, id FROM shop.{table} {hint} ORDER BY id") == wanted


def test_each_table_is_loaded_in_the_zone_of_its_writers(
    tidb: Server, repository: Path, tmp_path: Path
) -> None:
    tidb.clear()
    export(tmp_path, "--storage", repository, "--format", "sql")
    lines = run(LOAD.format(">&2"), tmp_path, tidb, code=8).splitlines()
    zones = {"utc": "+00:00", "east": "+08:00", "india": "+05:30", "stored": "-05:00"}
    for table, zone in zones.items():
        check_in(tidb, table, zone)
        [line] = (each for each in lines if f"shop.{table}:" in each)
        assert f"{'time zone' if table == 'east' else zone}, which reproduces all" in line
    assert any("shop.mixed:" in each and "reproduces only" in each for each in lines)


def test_csv_files_in_another_zone_than_the_writers_are_reported(
    tidb: Server, repository: Path, tmp_path: Path
) -> None:
    tidb.clear()
    assert "warning" not in export(tmp_path, "--storage", repository).stderr
    errors = run(LOAD.format(""), tmp_path, tidb, code=1)
    assert "table shop.stored has all rows, but other values" in errors
    assert "table shop.east: the time zone of the CSV files reproduces only" in errors
    assert "shop.utc" not in errors


def test_the_option_overrides_the_evidence(tidb: Server, repository: Path, tmp_path: Path) -> None:
    tidb.clear()
    export(tmp_path, "--storage", repository, "--format", "sql", "--filter", "shop.utc")
    assert run(LOAD.format("--time-zone +03:00"), tmp_path, tidb) == ""
    check_in(tidb, "utc", "+03:00")


def test_without_evidence_the_assumption_is_printed(repository: Path, tmp_path: Path) -> None:
    source = "--db", repository.parent / "store", "--filter", "shop.utc"
    done = bkctl("export", *source, "--to", tmp_path, "--format", "sql", *QUIET)
    assert done.code == 0
    for text in (done.stdout, (tmp_path / "load.sh").read_text().replace("'\"'\"'", "'")):
        assert "constraints in the server's time zone" in text


@pytest.mark.parametrize("kind", ["sql", "csv"])
def test_without_evidence_an_index_needs_the_zone_to_be_stated(
    tidb: Server, repository: Path, tmp_path: Path, kind: str
) -> None:
    export(tmp_path, "--db", repository.parent / "store", "--filter", "shop.utc", "--format", kind)
    tidb.clear()
    assert "no samples" in run(LOAD.format(""), tmp_path, tidb, code=8)
    tidb.clear()
    assert run(LOAD.format("--time-zone +00:00"), tmp_path, tidb) == ""
    check_in(tidb, "utc", "+00:00")


def test_the_check_reports_a_load_in_another_zone_than_the_writers(
    tidb: Server, repository: Path, tmp_path: Path
) -> None:
    tidb.clear()
    tables = "--filter", "shop.utc", "--filter", "shop.india"
    export(tmp_path, "--storage", repository, "--format", "sql", *tables)
    run(LOAD.format("--time-zone +00:00"), tmp_path, tidb)  # as Lightning loads the rows
    errors = run(LOAD.format("--check-only"), tmp_path, tidb, code=8)
    assert "table shop.india: the time zone of the load (UTC" in errors
    assert "table shop.utc" not in errors
    tidb.rows("DROP TABLE shop.india")
    run(LOAD.format("--table shop.india"), tmp_path, tidb)
    run(LOAD.format("--table shop.india --check-only --time-zone +05:30"), tmp_path, tidb)


def test_a_lost_index_file_costs_only_the_evidence(repository: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(repository, tmp_path / "repository")
    [backup] = (each.parent for each in copy.glob("*/backupmeta"))
    for file in BackupDir(LocalStorage(copy), backup.name).read_meta().files:
        if (part := part_of(file.start_key)) and part.index_id:
            (backup / file.name).unlink()
    options = "--format", "sql", "--filter", "shop.utc", "--to", tmp_path / "out"
    done = bkctl("export", "--storage", copy, *options, *QUIET)
    assert done.code == 0, done.stderr
    assert "cannot read the evidence of its time zone" in done.stderr
    assert "constraints in the server's time zone" in done.stdout


@pytest.mark.thorough
def test_a_signal_ends_the_sampling(
    repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sampled, sampler = [], zone_samples._Sampler

    def interrupted(reader, table):
        sampled.append(table.name)
        if len(sampled) == 1:
            signal.raise_signal(signal.SIGTERM)
        return sampler(reader, table)

    options = "--storage", repository, "--format", "sql"
    monkeypatch.setattr(zone_samples, "_Sampler", interrupted)
    export(tmp_path, *options, code=143)
    assert len(sampled) == 1
    assert not (tmp_path / "metadata").exists()
    export(tmp_path, *options, "--resume")
    assert (tmp_path / "load.sh").read_text().count("infer_zone shop.") == len(WRITERS)
