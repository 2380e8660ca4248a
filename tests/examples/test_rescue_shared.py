"""Tests the single file's first start in directories that belong to other hosts or users too."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.support.examples.single_file import Host


def test_a_host_does_not_remove_what_another_host_is_unpacking(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.tool("uname", 'case $1 in -n) echo "$NODE";; *) exec /bin/uname "$@";; esac')
    host.tool("tar", "kill -9 0")
    environment = {**host.environment, "NODE": "tikv-1-2"}
    subprocess.run([host.file], env=environment, start_new_session=True)
    (partial,) = host.base.iterdir()
    (tmp_path / "tools/tar").unlink()
    host.environment["NODE"] = "tikv-1"
    host.works()
    assert set(host.base.iterdir()) == {host.home, partial}


def test_a_relative_path_serves_if_the_absolute_one_does_not(tmp_path: Path) -> None:
    host = Host(tmp_path / "before")
    host.environment["BKCTL_UNPACK_DIR"] = str(tmp_path / "unpacked")
    # Permissions do not stop root, so the path is taken away by a rename.
    host.tool("df", f"mv '{tmp_path}/before' '{tmp_path}/after'")
    host.works(host.start("./the file"))
