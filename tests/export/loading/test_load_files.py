"""Each recipe of the manual loads an export into a real server, which then has the same data."""

from __future__ import annotations

import re
import shlex
import shutil
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from bkctl.tidb.schema.ddl import quoted
from tests.export import awkward
from tests.export.exported import RealTidb, Row, export
from tests.export.mariadb import Server, running
from tests.export.recipes import BY_HAND, CLIENT, LIGHTNING, SCRIPT, recipe, run
from tests.export.shop import Shop
from tests.export.tidb_server import running_tidb
from tests.support.real_stores import sql_moments, unpack

pytestmark = pytest.mark.thorough

RECIPES = pytest.mark.parametrize(
    ("server", "heading"),
    [("mariadb", SCRIPT), ("tidb", SCRIPT), ("tidb", LIGHTNING)],
    ids=["mariadb", "tidb", "lightning"],
    indirect=["server"],
)
SERVERS = pytest.mark.parametrize("server", ["mariadb", "tidb"], indirect=True)
FORMATS = pytest.mark.parametrize("kind", ["sql", "csv"])
TTL = "Tables with a TTL"
NOT_IN_MARIADB = {
    "edge.list_default",
    "shop.by_list",
    "shop.defaults",
    "shop.global_pk",
    "shop.globals",
    "shop.temp",
}
"""The tables with a DEFAULT partition, UUID_TO_BIN, a global index, or global temporary rows."""


@pytest.fixture(scope="module")
def mariadb() -> Iterator[Server]:
    with running() as server:
        yield server


@pytest.fixture(scope="module")
def tidb() -> Iterator[Server]:
    with running_tidb() as server:
        yield server


@pytest.fixture
def server(request: pytest.FixtureRequest) -> Server:
    """The server that the test's parameter names, without databases."""
    chosen: Server = request.getfixturevalue(getattr(request, "param", "mariadb"))
    chosen.clear()
    return chosen


@pytest.fixture(scope="module")
def make_store(tmp_path_factory: pytest.TempPathFactory) -> Callable[[], Path]:
    return cache(lambda: awkward.make_awkward(tmp_path_factory.mktemp("awkward") / "store"))


@pytest.fixture
def store(server: Server, make_store: Callable[[], Path]) -> Path:
    """Return the shared store, which is not built if a missing server skips the test."""
    return make_store()


@pytest.fixture(scope="module")
def tidb85(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, Any]]:
    """The store of a real TiDB 8.5, and SQL's answers at its last moment."""
    (unpacked,) = unpack("tidb85", tmp_path_factory.mktemp("tidb85"))
    return unpacked, sql_moments("tidb85")[-1]


@RECIPES
@FORMATS
def test_unusual_values_and_names_load_unchanged(
    store: Path, tmp_path: Path, server: Server, heading: str, kind: str
) -> None:
    options = ["--filter=*.*", "--filter=!mysql.*", "--filter=!shop.invalid"]
    options += ["--time-zone=-03:30"] if kind == "csv" else []
    if not server.is_tidb:  # The long name does not fit in the name of MariaDB's own file.
        options += ["--filter=!*.表*"]
    out = tmp_path / "an export"
    export(out, "--db", store, "--format", kind, "--compression", "gzip", *options)
    if heading == LIGHTNING:  # The manual's remedy for the error value of an ENUM.
        config = out / "lightning.toml"
        config.write_text(config.read_text("utf-8").replace("STRICT_ALL_TABLES,", ""), "utf-8")
    is_exact = server.is_tidb and (kind, heading) == ("sql", SCRIPT)
    errors = run(recipe(heading), out, server, code=0 if is_exact else 8)
    changed = ["orders, column details"] * ((not is_exact) + (kind == "csv"))
    changed += ["latin, column v"] * (not server.is_tidb)
    assert sorted(re.findall(r"^error: table shop\.(.*?):", errors, re.M)) == sorted(changed)
    check_orders(server)
    assert server.column("SELECT BINARY v FROM shop.latin ORDER BY id") == awkward.LATIN1
    assert server.column("SELECT v + 0 FROM shop.bits ORDER BY id") == b"49 0 92 255 66".split()
    enums = server.column("SELECT v + 0 FROM shop.enums ORDER BY id")
    assert enums == [b"1", b"0", b"2", b"3", None]
    doubles = server.column("SELECT d FROM shop.reals ORDER BY id")
    assert [float(each or 0) for each in doubles[: len(awkward.DOUBLES)]] == awkward.DOUBLES
    hostile = quoted(awkward.HOSTILE.replace("\n", ""), awkward.HOSTILE)
    assert server.column(f"SELECT {quoted(awkward.HOSTILE)} FROM {hostile}") == [b"x"]
    for name, (*_, following) in awkward.SEQUENCES.items():
        values = [server.column(f"SELECT NEXTVAL(shop.{name})")[0] for _ in following]
        assert values == [b"%d" % each for each in following], name
    floats = server.column("SELECT f + 0e0 FROM shop.reals ORDER BY id")
    assert [float(each or 0) for each in floats] == awkward.FLOATS
    double = b"INTEGER" if kind == "csv" else b"DOUBLE"
    assert json_types(server, "$.double", "$.integer") == [double, b"INTEGER"]
    assert ("numbers such as 10.0" in errors) == (kind == "csv")
    if server.is_tidb:
        long = quoted(awkward.LONG_DATABASE, awkward.LONG)
        assert server.column(f"SELECT v FROM {long}") == [b"y"]
        assert server.rows("SELECT * FROM shop.random") == [(b"0", b"z")]
        assert "AUTO_RANDOM(5)" in definition(server, "shop.random")
        assert "NONCLUSTERED" in definition(server, "shop.heap")
    if is_exact:
        run(f"bash /srv/saved/load.sh --check-only {CLIENT}", out, server)
        fixed = server.column("SELECT details->'$.fixed' FROM shop.orders WHERE id = 0")
        assert fixed == [b'"base64:type254:AP8="']
        types = json_types(server, "$.datetime", "$.time", "$.bytes")
        assert types == [b"DATETIME", b"TIME", b"BLOB"]
        assert server.column(
            "SELECT JSON_TYPE(JSON_EXTRACT(JSON_EXTRACT(details, '$.*'), '$[0][0]')) "
            "FROM shop.orders WHERE id = 0"
        ) == [b"DATE"]
        server.rows("UPDATE shop.orders SET details = CONCAT(details)")  # as Lightning loads it
        errors = run(f"bash /srv/saved/load.sh --check-only {CLIENT}", out, server, code=8)
        assert "column details: dates, times or binary values" in errors


@SERVERS
@FORMATS
def test_one_table_can_be_loaded_without_the_script(
    store: Path, tmp_path: Path, server: Server, kind: str
) -> None:
    out = tmp_path / "out"
    export(out, "--db", store, "--format", kind, "--filter", "shop.orders")
    commands = recipe(BY_HAND).splitlines()
    if kind == "csv":
        commands[-1] = f"{CLIENT} --local-infile shop -e {shlex.quote(recipe(BY_HAND, 'sql'))}"
    run("\n".join(commands), out, server)
    check_orders(server)


def test_views_partitions_and_non_table_keys_are_loaded(
    shop: Shop, tmp_path: Path, server: Server
) -> None:
    how = "--at", shop.second, "--format", "sql", "--file-size", 500
    export(tmp_path / "out", "--db", shop.path, *how)
    server.rows("SET GLOBAL autocommit = 0")
    try:
        run(recipe(SCRIPT), tmp_path / "out", server)
    finally:
        server.rows("SET GLOBAL autocommit = 1")
    for name, rows in shop.tables(shop.second).items():
        assert sorted(server.rows(f"SELECT * FROM {quoted(*name)}"), key=repr) == rows
    assert server.rows("SELECT COUNT(*) FROM shop.seen") == [(b"210",)]
    assert server.rows("SELECT NEXTVAL(shop.numbers)") == [(b"42",)]
    pairs = server.rows("SELECT `key`, value FROM tikv.pairs ORDER BY `key`")
    assert pairs == shop.others(shop.second)
    assert (b"empty",) in server.rows("SHOW DATABASES")


CLIENT_OPTIONS = [
    *("table", "vertical", "auto-vertical-output", "html", "xml", "verbose", "verbose", "force"),
    *("safe-updates", "select-limit=0", "max-join-size=1", "show-warnings", "column-type-info"),
    *("column-names", "binary-as-hex", "skip-comments", "named-commands", "raw"),
    *("ignore-spaces", "quick", "delimiter=//", "default-character-set=latin1", "local-infile=0"),
    *("pager=false", "tee=copy", "database=information_schema", "max-allowed-packet=4096"),
    "init-command=SET NAMES latin1, autocommit = 0, sql_select_limit = 1, sql_mode = 'ANSI'",
]


@SERVERS
@FORMATS
@pytest.mark.parametrize("place", ["file", "command line"])
def test_options_of_the_client_do_not_change_the_load(
    shop: Shop, tmp_path: Path, server: Server, kind: str, place: str
) -> None:
    out, config = tmp_path / "out", tmp_path / "my.cnf"
    export(out, "--db", shop.path, "--at", shop.second, "--format", kind, "--file-size", 500)
    config.write_text("\n".join(["[mysql]", *CLIENT_OPTIONS * (place == "file"), ""]))
    options = [f"--{each}" for each in CLIENT_OPTIONS * (place != "file")]
    client = CLIENT.replace("mysql", f"mariadb {shlex.quote(f'--defaults-file={config}')}")
    errors = run(f"bash /srv/saved/load.sh {client} {shlex.join(options)}", out, server)
    assert "error" not in errors
    for name, rows in shop.tables(shop.second).items():
        assert sorted(server.rows(f"SELECT * FROM {quoted(*name)}"), key=repr) == rows


@pytest.mark.parametrize("server", ["tidb"], indirect=True)
def test_views_and_tables_without_a_key_load_where_a_key_is_required(
    tidb85: tuple[Path, dict[str, Any]], shop: Shop, tmp_path: Path, server: Server
) -> None:
    export(tmp_path / "out", "--db", shop.path, "--at", shop.second, "--filter", "shop.*")
    schema = tmp_path / "out/shop.seen-schema.sql"
    assert "PRIMARY KEY" in schema.read_text()
    keyless = [
        name
        for name, table in tidb85[1]["tables"].items()
        if table["kind"] == "BASE TABLE" and "PRIMARY KEY" not in table["create"]
    ]
    export(tmp_path / "keyless", "--db", tidb85[0], "--format", "sql", "--filter", keyless[0])
    server.rows("SET GLOBAL sql_require_primary_key = ON")
    try:
        run(recipe(SCRIPT), tmp_path / "out", server)
        run(recipe(SCRIPT), tmp_path / "keyless", server)
    finally:
        server.rows("SET GLOBAL sql_require_primary_key = OFF")
    assert server.rows("SELECT COUNT(*) FROM shop.seen") == [(b"210",)]


@pytest.mark.parametrize("server", ["tidb"], indirect=True)
@FORMATS
def test_ttl_is_off_until_the_saved_statements_run(
    store: Path, tmp_path: Path, server: Server, kind: str
) -> None:
    done = export(tmp_path / "out", "--db", store, "--format", kind, "--filter", "shop.expiring")
    assert ("enable-ttl.txt" in done.stdout, "warning" in done.stderr) == (True, False)
    run(recipe(SCRIPT), tmp_path / "out", server)
    assert "TTL_ENABLE='OFF'" in definition(server, "shop.expiring")
    run(recipe(TTL), tmp_path / "out", server)
    assert "TTL_ENABLE='ON'" in definition(server, "shop.expiring")


def test_keep_ttl_leaves_it_on(make_store: Callable[[], Path], tmp_path: Path) -> None:
    done = export(tmp_path, "--db", make_store(), "--filter", "shop.expiring", "--keep-ttl")
    assert "TTL_ENABLE='ON'" in (tmp_path / "shop.expiring-schema.sql").read_text()
    assert ("TTL" in done.stdout, (tmp_path / "enable-ttl.txt").exists()) == (False, False)


@pytest.mark.parametrize(("zone", "is_reported"), [("Europe/Berlin", True), ("US/Eastern", False)])
def test_only_times_in_a_repeated_hour_are_reported(
    make_store: Callable[[], Path], tmp_path: Path, zone: str, is_reported: bool
) -> None:
    export(tmp_path, "--db", make_store(), "--filter", "shop.orders", "--time-zone", zone)
    script = (tmp_path / "load.sh").read_text()
    assert ("differs 'table shop.orders, column paid: some times" in script) == is_reported


@SERVERS
@pytest.mark.parametrize("kind", ["TABLE", "VIEW"])
def test_an_object_with_the_name_of_an_exported_view_is_kept(
    shop: Shop, tmp_path: Path, server: Server, kind: str
) -> None:
    export(tmp_path / "out", "--db", shop.path, "--at", shop.second, "--filter", "shop.*")
    server.rows("CREATE DATABASE shop")
    server.rows("CREATE TABLE shop.own (n INT)")
    server.rows("INSERT INTO shop.own VALUES (7)")
    own = {"TABLE": "RENAME TABLE shop.own TO shop.seen"}
    server.rows(own.get(kind, "CREATE VIEW shop.seen AS SELECT n FROM shop.own"))
    errors = run(recipe(SCRIPT), tmp_path / "out", server, code=1)
    assert re.findall(r"^error: cannot create (\S+)", errors, re.M) == ["shop.seen"]
    assert "drop" not in errors.lower()
    assert server.rows("SELECT * FROM shop.seen") == [(b"7",)]


@SERVERS
@FORMATS
def test_lost_or_changed_rows_fail_only_the_affected_table(
    store: Path, tmp_path: Path, server: Server, kind: str
) -> None:
    out = tmp_path / "out"
    tables = [f"shop.{name}" for name in ("latin", "bits", "enums", "invalid", "orders")]
    export(out, "--db", store, "--format", kind, *(f"--filter={name}" for name in tables))
    schema = out / "shop.latin-schema.sql"
    original = schema.read_text()
    schema.write_text(original.replace("varchar(64)", "varchar(2)"))
    next(out.glob("shop.bits.*")).write_bytes(b"")
    next(out.glob("shop.enums.*")).unlink()
    errors = run(recipe(SCRIPT), out, server, code=1)
    if server.is_tidb:  # Only TiDB can store text that is not valid in its character set.
        assert server.column("SELECT BINARY v FROM shop.invalid") == [b"a\xffb"]
        tables.remove("shop.invalid")
    failed = re.findall(r"^error: .*?table (shop\.\w+)\b(?!, column)", errors, re.M)
    assert set(failed) == set(tables[:-1])
    assert set(re.findall(r"^First drop the table (shop\.\w+),", errors, re.M)) <= set(tables[:-1])
    assert "First drop the table shop.bits," in errors
    assert "table shop.bits has 0 rows, but the export has 5" in errors
    check_orders(server)

    schema.write_text(original)
    server.rows("DROP TABLE shop.latin")
    again = f"bash /srv/saved/load.sh --table shop.latin {CLIENT}"
    run(again, out, server, code=0 if server.is_tidb else 8)
    assert server.column("SELECT BINARY v FROM shop.latin ORDER BY id") == awkward.LATIN1
    errors = run(f"bash /srv/saved/load.sh --table shop.none {CLIENT}", out, server, code=1)
    assert "--table shop.none: the export has no such table" in errors


@FORMATS
def test_an_edited_data_file_is_reported(
    store: Path, tmp_path: Path, server: Server, kind: str
) -> None:
    out, check = tmp_path / "out", f"bash /srv/saved/load.sh --check-only {CLIENT}"
    export(out, "--db", store, "--format", kind, "--filter", "shop.bits")
    [file] = out.glob("shop.bits.*")
    original = file.read_bytes()
    edited = re.sub(rb"(?m)^(\(?)1,", rb"\g<1>77,", original)
    assert edited != original
    file.write_bytes(edited)
    for command in (recipe(SCRIPT), check):
        assert f"{file.name} does not have the SHA-256" in run(command, out, server, code=8)
    file.write_bytes(original)
    server.clear()
    assert run(recipe(SCRIPT), out, server) == ""
    if shutil.which("shasum"):
        missing = "sha256sum() { return 127; }; export -f sha256sum"
        assert run(f"{missing}; {check}", out, server) == ""
    file.unlink()
    assert run(check, out, server) == ""


@pytest.mark.parametrize("server", ["tidb"], indirect=True)
def test_lightning_does_not_replace_invalid_text(
    store: Path, tmp_path: Path, server: Server
) -> None:
    export(tmp_path / "out", "--db", store, "--filter", "shop.invalid")
    assert "Incorrect string value" in run(recipe(LIGHTNING), tmp_path / "out", server, code=1)


@pytest.mark.parametrize("server", ["tidb"], indirect=True)
def test_nothing_is_loaded_while_tidb_discards_check_constraints(
    tidb85: tuple[Path, dict[str, Any]], tmp_path: Path, server: Server
) -> None:
    export(tmp_path / "out", "--db", tidb85[0], "--filter", "crm.checked")
    server.rows("SET GLOBAL tidb_enable_check_constraint = OFF")
    errors = run(recipe(SCRIPT), tmp_path / "out", server, code=1)
    assert b"crm" not in server.column("SHOW DATABASES")
    server.rows(re.findall(r"Run (SET [^;]+);", errors)[0])
    run(recipe(SCRIPT), tmp_path / "out", server)


@FORMATS
def test_tidb_5_tables_load_with_the_same_rows(
    real_tidb: RealTidb, tmp_path: Path, server: Server, kind: str
) -> None:
    export(tmp_path / "out", "--db", real_tidb.store, "--format", kind)
    run(recipe(SCRIPT), tmp_path / "out", server)
    assert compare_rows(server, real_tidb.said) > 4000


@RECIPES
@FORMATS
def test_tidb_8_tables_load_with_the_same_rows(
    tidb85: tuple[Path, dict[str, Any]], tmp_path: Path, server: Server, heading: str, kind: str
) -> None:
    source, moment = tidb85
    export(tmp_path / "out", "--db", source, "--at", moment["ts"], "--format", kind)
    tables = dict(moment["tables"])
    if server.is_tidb and not has_non_unique_global_indexes(server):  # The manual's remedy.
        schema, index = tmp_path / "out/shop.globals-schema.sql", r"(KEY `ky` \(`y`\)) /\*.*?\*/"
        schema.write_text(re.sub(index, r"\1", schema.read_text("utf-8")), "utf-8")
        table = tables["shop.globals"]
        tables["shop.globals"] = table | {"create": re.sub(index, r"\1", table["create"])}
    is_exact = (kind, heading) == ("sql", SCRIPT)  # Other loads lose the types in a JSON column.
    code = (0 if is_exact else 8) if server.is_tidb else 1
    errors = run(recipe(heading), tmp_path / "out", server, code=code)
    refused = set(re.findall(r"^error: cannot create (\S+) from", errors, re.M))
    assert refused == (set() if server.is_tidb else NOT_IN_MARIADB)
    tables = {name: table for name, table in tables.items() if name not in refused}
    assert compare_rows(server, tables) > 2300
    assert server.column("SELECT NEXTVAL(shop.sq_down)") == [b"496"]
    assert server.column("SELECT NEXTVAL(shop.sq)") == [b"160"]
    server.rows("INSERT INTO edge.big_ids (v) VALUES (2)")
    assert server.column("SELECT id > 1e19 FROM edge.big_ids WHERE v = 2") == [b"1"]
    if server.is_tidb:
        run(recipe(TTL), tmp_path / "out", server)
        for name, table in tables.items():
            loaded = definition(server, quoted(table["db"], table["name"]))
            assert features(loaded) == features(table["create"]), name


def has_non_unique_global_indexes(server: Server) -> bool:
    """Return whether TiDB is newer than 8.5.3, which accepts only unique global indexes."""
    found = re.search(rb"TiDB-v(\d+)\.(\d+)\.(\d+)", server.column("SELECT VERSION()")[0] or b"")
    return found is None or tuple(map(int, found.groups())) > (8, 5, 3)


def check_orders(server: Server) -> None:
    """Check the ID 0, the GBK text and the TIMESTAMPs of shop.orders."""
    found = server.rows("SELECT id, customer FROM shop.orders ORDER BY id")
    assert found == [(b"%d" % row, text.encode()) for row, text in enumerate(awkward.TEXTS)]
    paid = server.column("SELECT paid FROM shop.orders WHERE id < 3 ORDER BY id")
    assert paid == [awkward.PAID.encode(), b"0000-00-00 00:00:00", None]


def json_types(server: Server, *paths: str) -> list[bytes | None]:
    types = ", ".join(f"JSON_TYPE(JSON_EXTRACT(details, '{path}'))" for path in paths)
    return list(server.rows(f"SELECT {types} FROM shop.orders WHERE id = 0")[0])


def definition(server: Server, name: str) -> str:
    return (server.rows(f"SHOW CREATE TABLE {name}")[0][1] or b"").decode()


def features(create: str) -> list[str]:
    """Return the parts of a definition that only TiDB has, without the counters."""
    return sorted(re.findall(r"/\*T!(?!\[auto_rand_base).*?\*/|CHECK \(.*\)|NOT ENFORCED", create))


def compare_rows(server: Server, tables: dict[str, Any]) -> int:
    """Check that the server has the rows that SQL returned from the source; return their number."""
    compared = 0
    for name, table in tables.items():
        if table["kind"] != "BASE TABLE":
            continue
        types = dict(re.findall(r"^  `(\w+)` (float|double|json)", table["create"], re.M))
        # MariaDB displays these types differently, and only six digits of a FLOAT.
        kinds = [None if server.is_tidb else types.get(each) for each in table["columns"]]
        shown = (
            f"CAST({quoted(each)} AS DOUBLE)" if kind == "float" else quoted(each)
            for each, kind in zip(table["columns"], kinds, strict=True)
        )
        found = server.rows(f"SELECT {','.join(shown)} FROM {quoted(*name.split('.', 1))}")
        wanted = [tuple(map(as_bytes, row)) for row in table["rows"]]
        assert comparable(found, kinds) == comparable(wanted, kinds), name
        compared += len(found)
    return compared


def as_bytes(value: Any) -> bytes | None:
    """Return a recorded value, which is text, hexadecimal bytes or NULL."""
    if value is None:
        return None
    return bytes.fromhex(value["hex"]) if isinstance(value, dict) else value.encode()


def comparable(rows: list[Row], kinds: list[str | None]) -> list[list[object]]:
    return sorted((list(map(parsed, row, kinds)) for row in rows), key=repr)


def parsed(value: bytes | None, kind: str | None) -> object:
    if value is None or kind is None:
        return value
    if kind == "json":
        return re.sub(rb"(?<=\d)\.0(?=[,\]}]|$)", b"", value)  # TiDB displays 10.0 as 10.
    return np.float32(value) if kind == "float" else float(value)
