"""Test the shell functions for the hosts directly, without SSH."""

from __future__ import annotations

import hashlib
import subprocess

from bkctl.remote.topology.host_functions import FUNCTIONS


def test_a_file_that_another_host_has_just_installed_is_not_replaced(tmp_path):
    content = b"the single file"
    (file := tmp_path / "bkctl").write_bytes(content)
    file.chmod(0o700)
    inode = file.stat().st_ino
    script = f'{FUNCTIONS}\nreply() {{ echo "[$*]"; }}\ncopy=$1\nreceive "$2" "$3"'
    arguments = tmp_path, str(len(content)), hashlib.sha256(content).hexdigest()
    done = subprocess.run(
        ["sh", "-c", script, "sh", *arguments], input=content, capture_output=True, check=True
    )
    assert (done.stdout, file.stat().st_ino, list(tmp_path.iterdir())) == (b"[]\n", inode, [file])
