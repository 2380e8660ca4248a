"""Random definitions on a real TiDB; `real_server` lists the environment variables that name it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from bkctl.export.loading.schema_files import SchemaFiles
from bkctl.export.model.schemas import Schemas
from bkctl.export.model.tables import chosen_tables
from bkctl.tidb.schema.meta_reader import DatabaseInfo, read_table, to_json
from tests.support.console import process
from tests.tidb.random_columns import quote
from tests.tidb.random_ddl import Definition, random_definition
from tests.tidb.real_server import RealServer, require

SOURCE, COPY = "bkctl_random", "bkctl_random_copy"
_COUNTERS = re.compile(r" AUTO_INCREMENT=-?\d+| /\*T!\[auto_rand_base\] \S+ \*/")
_NOT_RESTORED = re.compile(r" /\*T!\[placement\] .*? \*/| /\*T!\[ttl\] TTL_ENABLE='\w+' \*/")
_MINUTES = 60
# CREATE TABLE normalizes these: zero fractions after MODIFY COLUMN, and the padding of a binary
# default that TiDB's metadata has made too long by replacing a byte with U+FFFD.
_NORMALIZED = re.compile(r"(?<=:\d\d)\.0+(?=')|(?<=\ufffd)(?:\\0)+")
_LEFT_OUT = re.compile(r"(foreign key|index) .* is left out")


class State(NamedTuple):
    """What SQL shows of a table, view or sequence; the rows of a sequence are its next values."""

    create: str
    rows: list[Any]
    next_ids: dict[bytes, int]


class Source(NamedTuple):
    """A backup of random tables, and their state when it was taken."""

    repository: Path
    definitions: list[Definition]
    states: dict[str, State]


@pytest.fixture(scope="module")
def server() -> Iterator[RealServer]:
    with closing(RealServer()) as opened:
        yield opened


@pytest.fixture(scope="module")
def definitions(server: RealServer) -> list[Definition]:
    return server.create_random_tables(SOURCE)


@pytest.fixture(scope="module")
def source(
    request: pytest.FixtureRequest, server: RealServer, tmp_path_factory: pytest.TempPathFactory
) -> Source:
    store = require("BKCTL_TEST_TIKV_DIR")
    definitions = request.getfixturevalue("definitions")
    server.run("BEGIN")
    ts = int(server.run("SELECT @@tidb_current_ts")[0][0])
    server.run("COMMIT")
    repository = tmp_path_factory.mktemp("random")
    run("backup", "--db", store, "--region-map", "store", "--storage", repository, "--end-ts", ts)
    return Source(repository, definitions, read_states(server, SOURCE, definitions))


def run(*args: object) -> str:
    done = process(*args, "--progress", "none", timeout=30 * _MINUTES)
    assert done.returncode == 0, done.stderr + done.stdout
    return done.stdout


def read_definition(server: RealServer, name: str) -> str:
    return _NORMALIZED.sub("", _COUNTERS.sub("", server.show_create(name))).replace(COPY, SOURCE)


def find_changed(notes: dict[str, Iterable[str]]) -> set[str]:
    """Return the tables with a note that a key is left out; TiDB itself has broken those keys."""
    changed = {name for name, own in notes.items() if any(map(_LEFT_OUT.search, own))}
    assert len(changed) <= len(notes) // 100, changed
    return changed


def read_states(
    server: RealServer, database: str, definitions: list[Definition]
) -> dict[str, State]:
    server.run(f"USE {database}")
    states = {}
    for each in definitions:
        name, create, next_ids = quote(each.name), read_definition(server, each.name), {}
        if each.kind == "sequence":
            server.run(f"ALTER SEQUENCE {name} CACHE 1")  # discards the cached values
            rows = [server.try_run(f"DO NEXTVAL({name})") and "exhausted" for _ in range(2)]
            states[each.name] = State(create, [*rows, server.run(f"SELECT LASTVAL({name})")], {})
            continue
        if each.kind == "table" and "TEMPORARY" not in create:
            found = server.run(f"SHOW TABLE {name} NEXT_ROW_ID")
            next_ids = {row[4]: int(row[3]) % (1 << 64) for row in found}
        found = server.run(f"SELECT * FROM {name}")
        states[each.name] = State(create, sorted(found, key=repr), next_ids)
    return states


def find_differences(
    wanted: dict[str, State], found: dict[str, State], changed: set[str]
) -> Iterator[str]:
    for name, state in wanted.items():
        if found[name].create != state.create and name not in changed:
            yield f"{name}: is\n{found[name].create}\ninstead of\n{state.create}"
        if found[name].rows != state.rows:
            yield f"{name}: has the rows {found[name].rows} instead of {state.rows}"


def load(server: RealServer, files: dict[str, bytes], notes: Iterable[str]) -> list[str]:
    """Load the SQL files of an export into a new database, follow its notes, and return errors."""
    server.use_new_database(COPY)
    endings = ("-schema-sequence.sql", "-schema.sql", "-schema-view.sql")
    names = [name for ending in endings for name in files if name.endswith(ending)]
    names += [name for name in files if re.search(r"\.\d{13,}\.sql$", name)]
    errors = [f"{name}: {error}" for name in names if (error := server.try_run(files[name]))]
    if enabling := files.get("enable-ttl.txt"):
        server.run(enabling.decode().replace(quote(SOURCE), quote(COPY)))
    server.run("SET NAMES utf8mb4, SESSION sql_mode = ''")
    for note in notes:
        if statement := note.partition("after loading, run: ")[2]:
            server.run(statement.replace(quote(SOURCE), quote(COPY)))
    return errors


def test_a_seed_always_gives_the_same_definition() -> None:
    first = [random_definition(seed) for seed in range(200)]
    assert first == [random_definition(seed) for seed in range(200)]
    assert {each.kind for each in first} == {"table", "view", "sequence"}


@pytest.mark.thorough
def test_tidb_creates_the_same_tables_from_exported_definitions(
    request: pytest.FixtureRequest, server: RealServer
) -> None:
    """This needs no TiKV: `tidb-server --store=unistore` is enough."""
    require("BKCTL_TEST_TIDB_STATUS")
    request.getfixturevalue("definitions")
    infos = server.table_infos(SOURCE)
    server.run(f"USE {SOURCE}")
    wanted = {name: read_definition(server, name) for name in infos}
    database = DatabaseInfo(1, SOURCE, {})
    schemas = Schemas((database,), tuple(read_table(database, to_json(e)) for e in infos.values()))
    tables = [table for _, table in chosen_tables(schemas, None)]
    assert [each for each in tables if each.refusal] == []
    policy = to_json({"id": 1, "name": {"O": "bkctl_random"}, "followers": 2, "state": 5})
    texts = SchemaFiles([], tables, [policy]).texts
    notes = [note for table in tables for note in table.notes]
    assert load(server, {name: text.encode() for name, text in texts.items()}, notes) == []
    changed = find_changed({each.name: (*each.notes, *each.remarks) for each in tables})
    assert [n for n in infos if read_definition(server, n) != wanted[n] and n not in changed] == []


@pytest.mark.thorough
def test_random_tables_survive_an_export(
    server: RealServer, source: Source, tmp_path: Path
) -> None:
    for ending in ("csv", "parquet", "sql"):
        where = ("--storage", source.repository, "--to", tmp_path / ending)
        report = run("export", *where, "--json", "--format", ending, "--filter", f"{SOURCE}.*")
    files = {path.name: path.read_bytes() for path in (tmp_path / "sql").iterdir()}
    notes = json.loads(report)["notes"]
    assert load(server, files, notes) == []
    changed = find_changed(
        {
            name: [e for e in notes if e.startswith(f"table {SOURCE}.{name}: ")]
            for name in source.states
        }
    )
    found = read_states(server, COPY, source.definitions)
    assert list(find_differences(source.states, found, changed)) == []


@pytest.mark.thorough
def test_random_tables_survive_a_restore(server: RealServer, source: Source) -> None:
    server.run(f"DROP DATABASE IF EXISTS {COPY}")
    target = ("--pd", require("BKCTL_TEST_PD"), "--tidb", server.address)
    tables = ("--filter", f"{SOURCE}.*", "--rename", f"{SOURCE}={COPY}")
    options = "--storage", source.repository, *target, *tables, "--json", "--progress", "none"
    done = process("restore", *options, timeout=30 * _MINUTES)
    assert done.returncode in (0, 8), done.stderr + done.stdout
    report = json.loads(done.stdout)
    assert done.returncode == (8 if report["problems"] else 0), done.stderr
    assert all(map(_LEFT_OUT.search, report["problems"])), done.stderr
    assert not any(each["left_out"] for each in report["tables"]), done.stderr
    changed = find_changed({e["name"].partition(".")[2]: e["notes"] for e in report["tables"]})
    wanted, found = (
        {
            name: each._replace(create=_NOT_RESTORED.sub("", each.create))
            for name, each in of.items()
        }
        for of in (source.states, read_states(server, COPY, source.definitions))
    )
    assert list(find_differences(wanted, found, changed)) == []
    low = {
        name: (found[name].next_ids, state.next_ids)
        for name, state in wanted.items()
        if any(found[name].next_ids[kind] < value for kind, value in state.next_ids.items())
    }
    assert low == {}
