"""Create the tutorial's key with the tutorial's own commands."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

from tests.support.oracles import ROOT

(KEY_SCRIPT,) = re.findall(
    r"(?ms)^## Create a key\n.*?^```sh\n(.*?)^```", (ROOT / "docs/tutorial.md").read_text("utf-8")
)


def create_key(home: Path) -> None:
    """Write the key and the configuration file of a user whose home directory is `home`."""
    variables = {"HOME": str(home), "PATH": os.environ["PATH"]}
    subprocess.run(["sh", "-c", KEY_SCRIPT], cwd=home, env=variables, check=True)


def is_encrypted(backup: Path) -> bool:
    """Return whether the backup in this directory is encrypted and authenticated."""
    return (backup / "backupmeta").read_bytes().startswith(b"\0bkctl")
