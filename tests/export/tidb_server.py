"""A real tidb-server on its embedded storage, where BKCTL_CLUSTER_BIN names the binaries."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.export.mariadb import TIME_ZONE, Server, connected
from tests.integration.programs import Release
from tests.storage.servers import free_port


@contextmanager
def running_tidb() -> Iterator[Server]:
    """Start a server that is not on UTC, and stop it at the end of the block."""
    program = Release().program("tidb-server")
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
            if server.rows("SHOW GLOBAL VARIABLES LIKE 'tidb_enable_check_constraint'"):
                server.rows("SET GLOBAL tidb_enable_check_constraint = ON")
            yield server
            server.close()
        finally:
            process.kill()
            process.wait()
