"""An undo restores what TiDB computes from a row, and says so if damage remains."""

import contextlib
import json
from unittest import mock

import pymysql
import pytest

from bkctl.history.undo.execution.apply import UndoApplier
from bkctl.history.undo.rules.live_table import LiveTables
from tests.integration.cluster import Cluster, Settings
from tests.support.console import bkctl

pytestmark = pytest.mark.cluster

DATABASE = "values_undo"
TABLE = f"{DATABASE}.t"
TIMES = ("2025-01-01 20:00:00.25", "2025-10-26 01:30:00", "2025-07-01 02:00")
NOON = 1_749_988_800
ZONES = ("+08:00", "+01:00", "-03:30")


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("undo_values"), release, Settings()) as own:
        own.start()
        with own.sql() as sql:
            sql.run("SET GLOBAL time_zone = '+08:00'")
        yield own


@pytest.fixture
def sql(cluster):
    """Return a session in the server's time zone, in an empty database."""
    with cluster.sql() as session:
        session.run(f"CREATE DATABASE {DATABASE}")
        session.run(f"USE {DATABASE}")
        session.run("SET time_zone = '+08:00'")
        with contextlib.suppress(pymysql.MySQLError):  # the old versions have only the full check
            session.run("SET tidb_enable_fast_table_check = 0")
        yield session
        session.run(f"DROP DATABASE {DATABASE}")


@pytest.fixture(params=["apply", "script"])
def way(request):
    return request.param


def commit(sql, *statements):
    """Run statements in one transaction, and return its ID."""
    sql.run("BEGIN")
    txn = sql.number("SELECT @@tidb_current_ts")
    for statement in (*statements, "COMMIT"):
        sql.run(statement)
    return txn


def undo(cluster, txn, way, exit_code=0, tables=f"{DATABASE}.*"):
    """Undo a transaction with --apply, or with the script; return all that bkctl has printed."""
    options = {"apply": ["--tidb", cluster.tidb, "--apply"], "script": ["--tidb", cluster.tidb]}
    command = ["undo", "--pd", cluster.pd, "--txn", txn, "--filter", tables, *options.get(way, [])]
    done = bkctl(*command)
    assert exit_code in (None, done.code), done.stdout + done.stderr
    if way != "apply":
        with cluster.sql() as session:
            for line in done.stdout.splitlines():
                if line and not line.startswith("--"):
                    session.run(line)
    return done.stdout + done.stderr


def checksum(sql):
    """Return the checksum of all keys and values, and the rows: equal errors cancel in a CRC."""
    sql.run("SET time_zone = '+08:00'")
    return sql.run("ADMIN CHECKSUM TABLE t")[0][2:], sql.run("SELECT * FROM t ORDER BY id")


def in_each_zone(statement):
    """Yield a statement for each row, in the time zone in which the row was written."""
    for id, zone in enumerate(ZONES):
        yield f"SET time_zone = '{zone}'"
        yield statement.format(id=id, ts=f"CONVERT_TZ('{TIMES[id]}', '+00:00', @@time_zone)")


LAYOUTS = {
    "stored": "(id INT PRIMARY KEY, {}, d DATE AS (DATE(ts)) STORED, h INT AS (HOUR(ts)) STORED)",
    "virtual": "(id INT PRIMARY KEY, {}, d DATE AS (DATE(ts)), KEY (d), KEY (n, d))",
    "chained": "(id INT, {}, m DATETIME AS (ts), h INT AS (HOUR(m) + n) STORED, UNIQUE (m, id))",
    "text": "(id VARCHAR(9), {}, PRIMARY KEY (id) CLUSTERED, h VARCHAR(20) COLLATE"
    " utf8mb4_general_ci AS (DATE_FORMAT(ts, '%b %H:%i')), UNIQUE (h, id), KEY (h(6)))",
    "expression": "(id INT PRIMARY KEY, {}, KEY ((MD5(ts))))",
    "from_unixtime": "(id INT PRIMARY KEY, {}, m DATETIME AS (FROM_UNIXTIME(n)) STORED)",
    "range": "(id INT, {}, d DATE AS (DATE(ts))) PARTITION BY RANGE COLUMNS (d) (PARTITION a VALUES"
    " LESS THAN ('2025-01-02'), PARTITION b VALUES LESS THAN ('2025-07-01'), PARTITION c VALUES"
    " LESS THAN (MAXVALUE))",
    "hash": "(id INT, {}, h INT AS (HOUR(ts))) PARTITION BY HASH (h) PARTITIONS 3",
    "key": "(id INT, {}) PARTITION BY KEY (ts) PARTITIONS 3",
}
ACCIDENTS = {
    "delete": "DELETE FROM t WHERE id = '{id}'",
    "insert": "INSERT INTO t (id, ts, n) VALUES ({id} + 10, {ts}, 1)",
    "time": "UPDATE t SET ts = ts + INTERVAL 3 HOUR WHERE id = '{id}'",
    "other": "UPDATE t SET n = n + 1 WHERE id = '{id}'",
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_rows_from_several_time_zones_are_restored_byte_for_byte(cluster, sql, layout, way):
    sql.run("CREATE TABLE t " + LAYOUTS[layout].format("ts TIMESTAMP(2) NULL, n INT"))
    commit(sql, *in_each_zone("INSERT INTO t (id, ts, n) VALUES ({id}, {ts}, 5)"))
    before = checksum(sql)
    for name, accident in ACCIDENTS.items():
        txn = commit(sql, *in_each_zone(accident))
        assert checksum(sql) != before
        undo(cluster, txn, way)
        assert checksum(sql) == before, name


def test_review_without_tidb_leaves_only_rows_alone_that_depend_on_the_zone(cluster, sql):
    sql.run("CREATE TABLE t " + LAYOUTS["stored"].format("ts TIMESTAMP NULL, n INT"))
    sql.run("INSERT INTO t (id, ts, n) VALUES (1, '2025-01-02 03:00:00', 1)")
    before = checksum(sql)
    undo(cluster, commit(sql, "UPDATE t SET n = 2"), "review")
    assert checksum(sql) == before
    assert "add --tidb" in undo(cluster, commit(sql, "DELETE FROM t"), "review", exit_code=8)
    assert sql.run("SELECT * FROM t") == []


@pytest.mark.parametrize("pause", [0, 1, 3600])
def test_row_stays_writable_and_later_writes_stay(cluster, sql, way, pause):
    sql.run(
        "CREATE TABLE t (id INT PRIMARY KEY, ts TIMESTAMP NULL, n INT, u INT UNIQUE,"
        " at TIMESTAMP DEFAULT '2025-03-01 01:00:00' ON UPDATE CURRENT_TIMESTAMP,"
        " d DATE AS (DATE(ts)), h INT AS (HOUR(ts) + n) STORED,"
        " a INT AS (HOUR(at)) STORED, KEY (d))"
    )
    sql.run("INSERT INTO t (id, ts, n, u) VALUES (1, '2025-01-02 03:00', 0, 1), (2, ts, 0, 2)")
    sql.run(f"SET timestamp = {NOON}")
    txn = commit(sql, "UPDATE t SET ts = '2025-05-05 05:00' WHERE id = 1")
    sql.run(f"SET timestamp = {NOON + pause}")
    # Unless `at` is assigned, TiDB 8.5 leaves the column that is generated from it outdated.
    sql.run("UPDATE t SET n = 100, at = NOW() WHERE id = 1")
    undo(cluster, txn, way)
    assert sql.run("SELECT d, h, a = HOUR(at) FROM t WHERE id = 1") == [
        (b"2025-01-02", b"103", b"1")
    ]
    before = checksum(sql)
    sql.run(f"SET timestamp = {NOON + 2 * pause}")
    swap = ("UPDATE t SET u = -u", "UPDATE t SET u = 3 + u")
    undo(cluster, commit(sql, *swap), way)
    assert checksum(sql) == before
    sql.run("ADMIN CHECK TABLE t")
    sql.run("DELETE FROM t")


def test_hour_that_a_named_zone_repeats_is_kept(cluster, sql):
    sql.run(
        "CREATE TABLE t (id INT PRIMARY KEY, a TIMESTAMP, b TIMESTAMP, h INT AS"
        " (100 * HOUR(a) + HOUR(b)) STORED)"
    )
    for id, (zone, a, b) in enumerate(
        [
            ("Europe/Berlin", "2025-01-01 12:00", "2025-07-01 12:00"),
            ("+02:00", "2025-10-26 02:30", "2025-10-26 02:30"),
            ("+01:00", "2025-10-26 02:30", "2025-10-26 02:30"),
        ]
    ):
        commit(sql, f"SET time_zone = '{zone}'", f"INSERT t (id, a, b) VALUES ({id}, '{a}', '{b}')")
    before, txn = checksum(sql), commit(sql, "DELETE FROM t")
    with mock.patch.object(LiveTables, "time_zone", "Europe/Berlin"):
        undo(cluster, txn, "apply")
    assert checksum(sql) == before


def test_time_with_an_offset_in_a_text_depends_on_the_zone(cluster, sql, way):
    sql.run("CREATE TABLE t (id INT PRIMARY KEY, j JSON, m DATETIME AS (j->>'$.at'), KEY (m))")
    for id, at in enumerate(["2025-01-01T20:00:00Z", "2025-01-01 20:00:00"]):
        sql.run("INSERT INTO t (id, j) VALUES (%s, %s)", id, json.dumps({"at": at}))
    before = checksum(sql)
    undo(cluster, commit(sql, "DELETE FROM t WHERE id = 1"), "review")
    undo(cluster, commit(sql, "DELETE FROM t"), way)
    assert checksum(sql) == before


def test_row_that_no_zone_reproduces_is_left_alone(cluster, sql, way):
    sql.run(
        "CREATE TABLE t (id INT PRIMARY KEY, a TIMESTAMP NULL, b TIMESTAMP NULL,"
        " x INT AS (HOUR(a)) STORED, y INT AS (HOUR(b)) STORED)"
    )
    sql.run("INSERT INTO t (id, a) VALUES (1, '2025-01-02 03:00'), (2, '2025-01-02 03:00')")
    commit(sql, "SET time_zone = '-05:00'", "UPDATE t SET b = a WHERE id = 2")
    assert "`id` = 2" in undo(cluster, commit(sql, "DELETE FROM t"), way, exit_code=8)
    assert sql.run("SELECT id, x FROM t") == [(b"1", b"3")]


@pytest.mark.parametrize("way", ["apply", "script", "review"])
def test_invalid_enum_value_is_put_back(cluster, sql, way):
    sql.run("CREATE TABLE t (id INT PRIMARY KEY, e ENUM('0', 'b'), f ENUM('', 'b'), KEY (e))")
    sql.run("SET sql_mode = ''")
    sql.run("INSERT INTO t VALUES (1, 0, 0), (2, '0', ''), (3, 'b', 0)")
    before = checksum(sql)
    for accident in ("DELETE FROM t", "UPDATE t SET e = 2, f = 2", "INSERT t VALUES (4, 0, 0)"):
        undo(cluster, commit(sql, accident), way)
        assert checksum(sql) == before


@pytest.mark.parametrize(
    ("generated", "odd"),
    [
        ("g VARCHAR(3) AS (s), KEY (g)", "'it''s \\\\ too long?'"),
        ("g TINYINT AS (s) STORED, KEY (g)", "'300'"),
        ("KEY ((s + 0))", "'1x\\n'"),
        ("g BIGINT AS (u - LENGTH(s)), KEY (g)", "'a long text'"),
    ],
)
def test_rows_that_strict_mode_rejects_return_among_others(cluster, sql, way, generated, odd):
    sql.run(f"CREATE TABLE t (id INT PRIMARY KEY, s VARCHAR(20), u INT UNSIGNED, {generated})")
    sql.run("SET sql_mode = 'NO_UNSIGNED_SUBTRACTION'")
    insert = "INSERT INTO t (id, s, u) VALUES ({0}1, '1', 5), ({0}2, {1}, 5), ({0}3, '3', 5)"
    sql.run(insert.format(1, odd))
    before = checksum(sql)
    for accident in ("DELETE FROM t", "UPDATE t SET s = '7'", insert.format(2, odd)):
        undo(cluster, commit(sql, accident), way)
        assert checksum(sql) == before, accident


@pytest.mark.parametrize("rows", ["(1, NULL)", "(1, NULL), (2, 2), (3, NULL)"])
def test_rows_whose_not_null_column_computes_null_return(cluster, sql, rows):
    sql.run("CREATE TABLE t (id INT PRIMARY KEY, n INT, g INT AS (n) NOT NULL, KEY (g))")
    sql.run(f"INSERT IGNORE INTO t (id, n) VALUES {rows}")
    before = checksum(sql)
    undo(cluster, commit(sql, "DELETE FROM t"), "apply")
    assert checksum(sql) == before


@pytest.mark.parametrize("accident", ["DELETE FROM t", "UPDATE t SET s = ''"])
def test_value_that_the_lenient_mode_cuts_is_not_committed(cluster, sql, way, accident):
    sql.run("CREATE TABLE t (id INT PRIMARY KEY, s VARCHAR(20), g INT AS (id + 1))")
    sql.run("INSERT INTO t (id, s) VALUES (1, 'a'), (2, 'too long'), (3, 'c')")
    txn = commit(sql, accident)
    narrow = "ALTER TABLE t MODIFY s VARCHAR(3)"
    if way == "apply":

        def run_late(applier, run=UndoApplier.run):
            sql.run(narrow)
            run(applier)

        with mock.patch.object(UndoApplier, "run", run_late):
            undo(cluster, txn, way, exit_code=8)
    else:
        printed = bkctl("undo", "--pd", cluster.pd, "--txn", txn, "--filter", TABLE).stdout
        sql.run(narrow)
        *lines, last = (each for each in printed.splitlines() if not each.startswith("--"))
        with cluster.sql() as session:
            for line in lines:
                session.run(line)
            with pytest.raises(pymysql.MySQLError, match=r"(?i)some rows were not reverted"):
                session.run(last)
    reverted = [(b"a",), (b"c",)] if way == "apply" else []
    assert sql.run("SELECT s FROM t WHERE s != '' ORDER BY id") == reverted


@pytest.mark.parametrize("way", ["apply", "script", "review"])
def test_inserts_work_after_shard_bits_were_lowered(cluster, sql, way):
    sql.run("CREATE TABLE t (n INT, u INT UNIQUE) SHARD_ROW_ID_BITS = 4")
    for n in range(8):
        sql.run(f"INSERT INTO t VALUES ({n}, NULLIF({n} % 2 * {n}, 0))")
    sql.run("ALTER TABLE t SHARD_ROW_ID_BITS = 0")
    rows = sql.run("SELECT * FROM t ORDER BY n")
    txn = commit(sql, "DELETE FROM t")
    for _ in range(2):
        undo(cluster, txn, way)
        assert sql.run("SELECT * FROM t ORDER BY n") == rows
    sql.run("INSERT INTO t VALUES (9, 9)")
    sql.run("DELETE FROM t WHERE n < 4")
    undo(cluster, txn, way, exit_code=None)
    assert sql.number("SELECT COUNT(*) FROM t") == 5
    sql.run("ADMIN CHECK TABLE t")


@pytest.mark.parametrize("way", ["apply", "review"])
@pytest.mark.parametrize(
    ("column", "highest", "option"),
    [
        ("INT AUTO_INCREMENT", 2**31 - 1, "AUTO_INCREMENT"),
        ("BIGINT AUTO_RANDOM", 2**58 - 1, "AUTO_RANDOM_BASE"),
    ],
)
def test_counter_is_not_exhausted_again(cluster, sql, way, column, highest, option):
    sql.run(f"CREATE TABLE t (id {column} PRIMARY KEY CLUSTERED)")
    sql.run("SET allow_auto_random_explicit_insert = 1")
    commit(sql, f"INSERT INTO t VALUES (5), ({highest})")
    undo(cluster, commit(sql, "DELETE FROM t"), way)
    deletion = commit(sql, "DELETE FROM t")
    sql.run(f"ALTER TABLE t FORCE {option} = 100")
    assert f"would exhaust {option}" in undo(cluster, deletion, way, exit_code=8)
    assert sql.run("SELECT id FROM t") == [(b"5",)]
    sql.run("INSERT INTO t VALUES ()")
    txn = commit(sql, f"INSERT INTO t VALUES ({highest})")
    assert f"FORCE {option}" in undo(cluster, txn, way, exit_code=8)


def test_swapped_table_is_reported_and_a_renamed_one_is_not(cluster, sql, way):
    sql.run("CREATE TABLE t (id INT PRIMARY KEY, n INT)")
    sql.run("INSERT INTO t VALUES (1, 1), (2, 2)")
    first, second = (commit(sql, f"UPDATE t SET n = 0 WHERE id = {id}") for id in (1, 2))
    sql.run("RENAME TABLE t TO old")
    undo(cluster, first, way)
    sql.run("CREATE TABLE copy LIKE old")
    sql.run("INSERT INTO copy SELECT * FROM old")
    sql.run("RENAME TABLE copy TO t")
    assert f"{TABLE} still has the change" in undo(cluster, second, way, exit_code=8)
    undo(cluster, commit(sql, "DELETE FROM t"), way)


@pytest.mark.parametrize("way", ["apply", "review"])
def test_expired_rows_are_reported(cluster, sql, way):
    sql.run("CREATE TABLE t (id INT PRIMARY KEY, at DATETIME) TTL = at + INTERVAL 1 MONTH")
    sql.run("INSERT INTO t VALUES (1, NOW())")
    undo(cluster, commit(sql, "DELETE FROM t"), way)
    sql.run("ALTER TABLE t TTL_ENABLE = 'OFF'")
    sql.run("INSERT INTO t VALUES (2, NOW() - INTERVAL 40 DAY)")
    undo(cluster, commit(sql, "DELETE FROM t"), way)
    txn = commit(sql, "DELETE FROM t")
    sql.run("ALTER TABLE t TTL_ENABLE = 'ON'")
    assert f"{TABLE}: the table's TTL job will delete" in undo(cluster, txn, way, exit_code=8)


def test_restored_user_can_log_in(cluster, sql, way):
    user = f"{DATABASE}_{way}"
    sql.run(f"CREATE USER {user}")
    try:
        txn = commit(sql, f"DELETE FROM mysql.user WHERE user = '{user}'")
        sql.run("FLUSH PRIVILEGES")
        assert "FLUSH PRIVILEGES" in undo(cluster, txn, way, tables="mysql.user")
        host, port = cluster.tidb.split(":")
        pymysql.connect(host=host, port=int(port), user=user).close()
    finally:
        sql.run(f"DROP USER IF EXISTS {user}")


@pytest.mark.parametrize(
    ("old", "change"),
    [
        ("DECIMAL(4, 2)", "CHANGE v w DECIMAL(9, 3) FIRST"),
        ("INT", "MODIFY v VARCHAR(9), ADD extra INT DEFAULT 7, DROP unused"),
        ("VARCHAR(20)", "MODIFY v CHAR(9)"),
    ],
)
def test_rows_return_as_tidb_would_have_converted_them(cluster, sql, old, change):
    for name in ("t", "twin"):
        sql.run(f"CREATE TABLE {name} (id INT PRIMARY KEY, v {old}, n INT, unused INT)")
        sql.insert(name, [(1, 1.25, 1, 0), (2, -2.5, 2, 0), (3, None, 3, 0), (4, None, 4, 0)])
    txn = commit(sql, "DELETE FROM t WHERE id = 1", "UPDATE t SET n = 0, v = IF(id = 3, 9, NULL)")
    for name in ("t", "twin"):
        sql.run(f"ALTER TABLE {name} {change}")
    for _ in range(2):
        undo(cluster, txn, "apply")
        assert sql.run("SELECT * FROM t ORDER BY id") == sql.run("SELECT * FROM twin ORDER BY id")


def test_altered_columns_that_prevent_an_exact_undo_are_reported(cluster, sql, way):
    sql.run("CREATE TABLE t (id INT PRIMARY KEY, price DECIMAL(4, 2), n INT, gone INT)")
    sql.run("INSERT INTO t VALUES (1, 1.5, 1, 1), (2, 2.26, 2, 2), (3, 3.26, 3, 3)")
    update = "UPDATE t SET n = 0, gone = 0, price = IF(id = 3, 0, price)"
    txn = commit(sql, "DELETE FROM t WHERE id = 1", update)
    for change in ("MODIFY price DECIMAL(4, 1)", "DROP gone", "ADD extra INT NOT NULL"):
        sql.run(f"ALTER TABLE t {change}")
    sql.run("UPDATE t SET extra = id")
    said = undo(cluster, txn, way, exit_code=8)
    for words in ("= 1: the restored row", "= 3: a column was converted", "dropped since (gone)"):
        assert words in said
    rows = [b" ".join(row) for row in sql.run("SELECT * FROM t ORDER BY id")]
    assert rows == [b"1 1.5 1 0", b"2 2.3 2 2", b"3 0.0 0 3"]


MANY_TYPES = {
    "BIGINT": ("-9223372036854775808", "9223372036854775807", "9007199254740993", "-1"),
    "BIGINT UNSIGNED": ("18446744073709551615", "9223372036854775807", "9007199254740993", "0"),
    "DECIMAL(65,30)": ("1e-30", "-12345678901234567890123456789012345.5", "0.1", "7"),
    "DECIMAL(30,0)": ("-5", "123456789012345678901234567890", "9007199254740993", "0"),
    "FLOAT": ("0.1", "3.4e38", "-1e-38", "16777217"),
    "DOUBLE": ("0.1", "1.7976931348623157e308", "5e-324", "-2"),
    "YEAR": ("0", "1901", "2155", "2000"),
    "DATETIME(6)": ("'2025-01-01 00:00:00.000001'", "'0000-00-00'", "'9999-12-31'", "'2025-02-00'"),
    "TIMESTAMP(3) NULL": ("'2025-01-01 00:00:00.5'", "'2038-01-19'", "'1970-01-02'", "0"),
    "TIME(2)": ("'-838:59:59'", "'00:00:00.01'", "'100:00:00'", "'0'"),
    "CHAR(5) COLLATE utf8mb4_general_ci": ("'a'", "'A'", "''", "'ä\\n'"),
    "VARCHAR(9) CHARSET gbk": ("'中'", "'a '", "'a'", "'it''s'"),
    "VARCHAR(9) CHARSET latin1": ("'a'", "'1e0'", "'01'", "'1'"),
    "BINARY(3)": ("x'00'", "x'ff0001'", "''", "'1'"),
    "VARBINARY(9)": ("x'00'", "x'ff0001'", "''", "x'0000'"),
    "ENUM('2','1','x')": ("'1'", "'2'", "'x'", "'1'"),
    "SET('2','1','x')": ("'1'", "'2,x'", "''", "'2'"),
    "BIT(64)": ("0", "1", "18446744073709551615", "49"),
    "JSON": ("'null'", """'"1"'""", "'1'", """'{"a": [1.0, 18446744073709551615]}'"""),
}


@pytest.mark.parametrize("key", ["INT PRIMARY KEY", "VARCHAR(9) PRIMARY KEY CLUSTERED", "INT"])
def test_multi_row_statements_restore_each_type_byte_for_byte(cluster, sql, key):
    sql.run("SET sql_mode = ''")
    sql.run(
        f"CREATE TABLE t (id {key}, {', '.join(f'c{n} {t}' for n, t in enumerate(MANY_TYPES))})"
    )
    for id in range(10):
        row = [(*values, "NULL")[id % 5] for values in MANY_TYPES.values()]
        sql.run(f"INSERT INTO t VALUES ({id}, {', '.join(row)})")
    before = checksum(sql)
    shift = "UPDATE t JOIN t AS o ON o.id = (t.id + 1) % 10 SET t.c{0} = o.c{0}"
    for accident in (*map(shift.format, range(len(MANY_TYPES))), "DELETE FROM t"):
        txn = commit(sql, accident)
        assert checksum(sql) != before
        undo(cluster, txn, "apply")
        assert checksum(sql) == before, accident


@pytest.mark.parametrize("unique", ["INT", "BIGINT UNSIGNED", "VARCHAR(9)"])
def test_stored_locks_show_a_second_delete_and_an_update_without_effect(cluster, sql, unique):
    if cluster.release.version < (7, 1):
        pytest.skip("needs foreign keys")
    sql.run(f"CREATE TABLE t (id INT PRIMARY KEY, name {unique} UNIQUE, active INT)")
    sql.run("CREATE TABLE audit (id INT PRIMARY KEY, who INT, FOREIGN KEY (who) REFERENCES t (id))")
    sql.run("INSERT INTO t VALUES (1, 71, 1), (2, 72, 1), (3, 73, 1)")
    txn = commit(sql, "DELETE FROM t WHERE id = 3", "UPDATE t SET active = 0")
    commit(sql, "INSERT INTO audit VALUES (1, 1)")
    commit(sql, "UPDATE t SET active = 0 WHERE id = 2", "INSERT INTO audit VALUES (2, 2)")
    commit(sql, "DELETE FROM t WHERE id = 3")
    printed = undo(cluster, txn, "apply", exit_code=8)
    assert sql.run("SELECT id, active FROM t") == [(b"1", b"1"), (b"2", b"0")]
    assert f"assumed in {TABLE} where `id` = 1: a later transaction locked" in printed
    options = "--pd", cluster.pd, "--tidb", cluster.tidb, "--apply", "--ignore-locks"
    assert bkctl("undo", "--txn", txn, *options).code == 0
    assert sql.number("SELECT SUM(active) FROM t") == 3
