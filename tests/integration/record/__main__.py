"""Record the named data sets, or all of them, one cluster at a time.

RocksDB and TiDB store the host name, and TiKV its absolute paths. The clusters therefore run in
private namespaces, with a neutral host name and with a temporary directory mounted on /srv.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import pytest

from examples.real_cluster import REAL
from tests.integration.programs import Release
from tests.integration.record import kv, shop
from tests.integration.record.check import HOME, HOST, MAX_BYTES, machine_traces, size_of

RECORDERS = {
    "shop": shop.record,
    "txn-three": kv.record_three_stores,
    "txn-titan": partial(kv.record_one_store, titan=True),
    "txn-encrypted": partial(kv.record_one_store, encrypted=True),
    "rawkv-v1": partial(kv.record_raw, api_version=1, has_ttl=False),
    "rawkv-v1ttl": partial(kv.record_raw, api_version=1, has_ttl=True),
    "rawkv-v2": partial(kv.record_raw, api_version=2, has_ttl=True),
}
_IN_NAMESPACES = "--in-namespaces"


def record(name: str) -> None:
    """Replace a data set, unless the new one has traces of this machine or is too large."""
    out = HOME.parent / name
    out.mkdir()
    RECORDERS[name](HOME / name, out)
    own = (Path.cwd(), Path.home(), Release().program("tikv-server").resolve())
    if traces := machine_traces(out, {part for path in own for part in path.parts[1:2]}):
        sys.exit(f"{name} has traces of this machine:\n" + "\n".join(traces))
    if (size := size_of(REAL) - size_of(REAL / name) + size_of(out)) > MAX_BYTES:
        sys.exit(f"with {name}, the data has {size:,} bytes, but the limit is {MAX_BYTES:,}")
    if (REAL / name).exists():
        shutil.rmtree(REAL / name)
    shutil.move(out, REAL / name)
    print(f"{name}: {size_of(REAL / name):,} bytes", flush=True)


def main(names: list[str]) -> None:
    if unknown := set(names) - set(RECORDERS):
        sys.exit(f"there is no data set {min(unknown)}; choose from {', '.join(RECORDERS)}")
    try:
        for program in ("pd-server", "tikv-server", "tidb-server", "br"):
            Release().program(program)
    except pytest.skip.Exception as e:
        sys.exit(f"cannot record: {e}")
    work = tempfile.mkdtemp(prefix="bkctl-record-")
    unshare = "unshare", "--map-root-user", "--uts", "--mount"
    command = sys.executable, "-m", __package__, _IN_NAMESPACES, work, *(names or RECORDERS)
    if subprocess.run([*unshare, *command], env=os.environ | {"TZ": "UTC"}).returncode:
        sys.exit(f"the recording failed; the servers' logs are in {work}")
    shutil.rmtree(work)


def record_in_namespaces(work: str, *names: str) -> None:
    socket.sethostname(HOST)
    subprocess.run(["mount", "--bind", work, HOME.parent], check=True)
    for name in names:
        record(name)


if __name__ == "__main__":
    if sys.argv[1:2] == [_IN_NAMESPACES]:
        record_in_namespaces(*sys.argv[2:])
    else:
        main(sys.argv[1:])
