"""Starts a private MariaDB server in a non-UTC time zone, and connects to it or to a TiDB."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pymysql
import pytest
from pymysql import converters

from bkctl.tidb.schema.ddl import quoted
from tests.export.exported import Row
from tests.storage.servers import free_port

TIME_ZONE = "+08:00"
_OPTIONS = [
    "--no-defaults",
    "--skip-grant-tables",
    "--bind-address=127.0.0.1",
    "--skip-name-resolve",
    f"--default-time-zone={TIME_ZONE}",
    "--local-infile=1",
    "--innodb-buffer-pool-size=8M",
    "--innodb-log-file-size=4M",
    "--innodb-flush-log-at-trx-commit=0",
    "--skip-innodb-doublewrite",
    "--skip-innodb-file-per-table",
    "--skip-sync-frm",
]
_ESCAPES = {each: converters.encoders[each] for each in (int, str, bool)}
_SYSTEM = {"information_schema", "metrics_schema", "mysql", "performance_schema", "sys"}


class Server:
    """A session in UTC with a server on the loopback interface; only TiDB has a `status_port`."""

    def __init__(self, port: int) -> None:
        self.port, self.status_port = port, 0
        self._connection = pymysql.connect(
            host="127.0.0.1",
            port=port,
            user="root",
            charset="utf8mb4",
            autocommit=True,
            use_unicode=False,
            conv=_ESCAPES,
            init_command="SET time_zone = '+00:00', foreign_key_checks = 0",
        )

    @property
    def is_tidb(self) -> bool:
        return bool(self.status_port)

    def rows(self, statement: str) -> list[Row]:
        """Return the result of a statement, with every value as bytes."""
        with self._connection.cursor() as cursor:
            cursor.execute(statement)
            return [tuple(row) for row in cursor.fetchall()]

    def column(self, statement: str) -> list[bytes | None]:
        """Return the first column of the result of a statement."""
        return [row[0] for row in self.rows(statement)]

    def clear(self) -> None:
        """Drop all databases but the server's own."""
        for name in self.column("SHOW DATABASES"):
            if name is not None and name.decode().lower() not in _SYSTEM:
                self.rows(f"DROP DATABASE {quoted(name.decode())}")

    def close(self) -> None:
        self._connection.close()


@contextmanager
def running() -> Iterator[Server]:
    """Start the server, which ends with the block; skip the test where there is none."""
    path = f"{os.environ['PATH']}{os.pathsep}/usr/sbin"
    program = shutil.which("mariadbd", path=path)
    if program is None:
        pytest.skip("MariaDB is not installed (Debian's mariadb-server-core)")
    with tempfile.TemporaryDirectory(prefix="bkctl-mariadb-") as folder:
        data = Path(folder, "data")
        data.mkdir()
        user = ["--user=root"] if os.geteuid() == 0 else []
        log, port = Path(folder, "log"), free_port()
        places = f"--datadir={data}", f"--socket={folder}/socket", f"--log-error={log}"
        process = subprocess.Popen(
            [program, *_OPTIONS, *user, *places, f"--port={port}"],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        try:
            server = connected(process, port, log)
            yield server
            server.close()
        finally:
            process.kill()
            process.wait()


def connected(process: subprocess.Popen[bytes], port: int, log: Path) -> Server:
    """Return a session with a server that is starting, as soon as it accepts one."""
    waited = threading.Event()
    while process.poll() is None:
        with suppress(pymysql.OperationalError):
            return Server(port)
        waited.wait(0.05)
    raise RuntimeError(f"the server ended with {process.returncode}: {log.read_text()[-500:]}")
