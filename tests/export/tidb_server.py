"""A real tidb-server on its embedded storage, where BKCTL_CLUSTER_BIN names the binaries."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.export.mariadb import TIME_ZONE, Server, connected
from tests.storage.servers import free_port


def require_program(name: str) -> Path:
    """Return the path of one of TiDB's programs; skip the test if it is not available."""
    directory = os.environ.get("BKCTL_CLUSTER_BIN")
    if not directory or not Path(directory, name).is_file():
        pytest.skip(f"BKCTL_CLUSTER_BIN does not name a directory with {name}")
    return Path(directory, name)


@contextmanager
def running_tidb() -> Iterator[Server]:
    """Start a server that is not on UTC, and stop it at the end of the block."""
    program = require_program("tidb-server")
    with tempfile.TemporaryDirectory(prefix="bkctl-tidb-") as directory:
        port, status_port, log = free_port(), free_port(), Path(directory, "log")
        options = [
            *("--store=unistore", f"--path={directory}/data", f"--temp-dir={directory}/temp"),
            *("--host=127.0.0.1", "--advertise-address=127.0.0.1", f"-P={port}"),
            *("--status-host=127.0.0.1", f"--status={status_port}"),
            *(f"--socket={directory}/socket", f"--log-file={log}"),
        ]
        process = subprocess.Popen(
            [program, *options],
            cwd=directory,
            env=os.environ | {"TMPDIR": directory},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        try:
            server = connected(process, port, log)
            server.status_port = status_port
            server.rows(f"SET GLOBAL time_zone = '{TIME_ZONE}'")
            server.rows("SET GLOBAL tidb_enable_check_constraint = ON")
            yield server
            server.close()
        finally:
            process.kill()
            process.wait()
