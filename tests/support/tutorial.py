"""Create the tutorial's keys with the tutorial's own commands."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

from tests.support.oracles import ROOT

KEY_SCRIPT, LOG_KEY_SCRIPT = re.findall(
    r"(?ms)^#+ Create (?:a|the log's) key\n.*?^```sh\n(.*?)^```",
    (ROOT / "docs/tutorial.md").read_text("utf-8"),
)


def create_key(home: Path, script: str = KEY_SCRIPT) -> None:
    """Write a key and its settings for a user whose home directory is `home`."""
    variables = {"HOME": str(home), "PATH": os.environ["PATH"]}
    subprocess.run(["sh", "-c", script], cwd=home, env=variables, check=True)


def is_encrypted(backup: Path) -> bool:
    """Return whether the backup in this directory is encrypted and authenticated."""
    return (backup / "backupmeta").read_bytes().startswith(b"\0bkctl")
