"""A real TiDB for tests, named by environment variables. The tests change its global settings.

BKCTL_TEST_TIDB           HOST:PORT of a disposable TiDB on loopback; root has no password
BKCTL_TEST_TIDB_STATUS    HOST:PORT of its status API
BKCTL_TEST_PD             HOST:PORT of its PD
BKCTL_TEST_TIKV_DIR       the data directory of its only TiKV store
BKCTL_TEST_DEFINITIONS    how many random tables to create; 500 by default
BKCTL_TEST_SEED           the first seed; 0 by default
"""

from __future__ import annotations

import http.client
import json
import os
from itertools import count
from typing import Any

import pymysql
import pytest
from pymysql.constants import CLIENT

from tests.tidb.made import Json
from tests.tidb.random_columns import quote
from tests.tidb.random_ddl import SHARED, Definition, random_definition

_SETTINGS = (
    "SET SESSION sql_mode = '', time_zone = '+00:00', foreign_key_checks = 1",
    "SET GLOBAL tidb_enable_check_constraint = ON, GLOBAL tidb_enable_foreign_key = ON",
    # TiDB would retry some invalid schema changes for many minutes.
    "SET GLOBAL tidb_ddl_error_count_limit = 2",
    # Background work only makes the many small statements slower.
    "SET GLOBAL tidb_enable_dist_task = OFF, GLOBAL tidb_ddl_enable_fast_reorg = OFF",
    "SET GLOBAL tidb_ttl_job_enable = OFF, GLOBAL tidb_enable_auto_analyze = OFF",
)


def require(variable: str) -> str:
    """Return the value of an environment variable, or skip the test if it is not set."""
    if not os.environ.get(variable):
        pytest.skip(f"needs a real TiDB: set {variable} (see tests/tidb/real_server.py)")
    return os.environ[variable]


def _loopback(variable: str) -> tuple[str, int]:
    host, _, port = require(variable).rpartition(":")
    assert host in ("127.0.0.1", "localhost"), f"{variable} must be a loopback address"
    return host, int(port)


class RealServer:
    """A session that returns every value as the bytes that TiDB sends."""

    def __init__(self) -> None:
        host, port = _loopback("BKCTL_TEST_TIDB")
        self.address = f"{host}:{port}"
        self._connection = pymysql.connect(
            host=host,
            port=port,
            user="root",
            autocommit=True,
            use_unicode=False,
            conv={},
            client_flag=CLIENT.MULTI_STATEMENTS,
        )
        for statement in _SETTINGS:
            self.run(statement)

    def close(self) -> None:
        self._connection.close()

    def run(self, sql: str | bytes) -> list[tuple[Any, ...]]:
        """Run one or more statements, and return the rows of the first."""
        with self._connection.cursor() as cursor:
            cursor.execute(sql)  # type: ignore[arg-type, unused-ignore]
            return list(cursor.fetchall())

    def try_run(self, sql: str | bytes) -> str:
        """Run statements, and return TiDB's error, or an empty string if there is none."""
        try:
            self.run(sql)
        except pymysql.MySQLError as e:
            if not self._connection.open:
                raise
            return str(e)
        return ""

    def use_new_database(self, name: str) -> None:
        self.run(f"DROP DATABASE IF EXISTS {name}; CREATE DATABASE {name}; USE {name}")

    def show_create(self, name: str) -> str:
        created: bytes = self.run(f"SHOW CREATE TABLE {quote(name)}")[0][1]
        return created.decode(errors="backslashreplace")

    def table_infos(self, database: str) -> dict[str, Json]:
        """Return the TableInfos of a database by name, from the status API."""
        connection = http.client.HTTPConnection(*_loopback("BKCTL_TEST_TIDB_STATUS"))
        try:
            connection.request("GET", f"/schema/{database}")
            return {each["name"]["O"]: each for each in json.load(connection.getresponse())}
        finally:
            connection.close()

    def create_random_tables(self, database: str) -> list[Definition]:
        """Fill a new database with random tables, and with the views and sequences among them."""
        self.use_new_database(database)
        for statement in SHARED:
            self.run(statement)
        wanted = int(os.environ.get("BKCTL_TEST_DEFINITIONS", "500"))
        seeds = count(int(os.environ.get("BKCTL_TEST_SEED", "0")))
        created: list[Definition] = []
        while sum(each.kind == "table" for each in created) < wanted:
            definition = random_definition(next(seeds))
            if not self.try_run(definition.create):
                created.append(definition)
                for statement in definition.changes:
                    self.try_run(statement)
        return created
