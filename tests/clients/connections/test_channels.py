"""Tests of how gRPC channels find the servers of a cluster."""

import os
import shutil
import subprocess
import sys

import pytest

_WITH_SILENT_NAME_SERVER = """
import fcntl, select, socket, struct
from concurrent.futures import ThreadPoolExecutor
import grpc  # as another library in a Dask worker may have done
from bkctl.clients.connections.channels import Channels

fcntl.ioctl(socket.socket(), 0x8914, struct.pack("16sH22x", b"lo", 1))  # SIOCSIFFLAGS: up
name_server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
name_server.bind(("127.0.0.53", 53))
channels = Channels()
server = grpc.server(ThreadPoolExecutor(1))
port = server.add_insecure_port("127.0.0.1:0")
server.start()
print(channels.answers(f"pd1:{port}", 30), select.select([name_server], [], [], 0)[0])
server.stop(None)
"""


def test_a_name_in_the_hosts_file_needs_no_name_server(tmp_path):
    unshare = ["unshare", "--map-root-user", "--mount", "--net"]
    if not shutil.which("unshare") or subprocess.run([*unshare, "true"]).returncode:
        pytest.skip("needs mount and network namespaces")
    (tmp_path / "hosts").write_text("127.0.0.1 localhost pd1\n")
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.53\nsearch site.test\n")
    script = (
        'for each in hosts resolv.conf; do mount --bind "$0/$each" "/etc/$each"; done; exec "$@"'
    )
    run = subprocess.run(
        [*unshare, "sh", "-ec", script, tmp_path, sys.executable, "-c", _WITH_SILENT_NAME_SERVER],
        env={name: value for name, value in os.environ.items() if name != "GRPC_DNS_RESOLVER"},
        capture_output=True,
        text=True,
    )
    assert run.stdout == "True []\n", run.stderr
