"""A host that runs the single file, with a small archive in place of the real one."""

from __future__ import annotations

import platform
import random
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from bkctl.process.host.single_file import read_single_file
from examples.rescue import archive, pins

INTERPRETER = f"""#!/bin/sh
[ "$1" = -ISB ] && exec {shlex.quote(sys.executable)} "$@"
shift 7
printf '%s|' "$@" "$(cat)" "$version"
exit 7
"""


def pack(folder: Path, machine: str = platform.machine(), glibc_minor: int = 17) -> Path:
    tree, target = folder / "tree", folder / "the file"
    (tree / "libexec").mkdir(parents=True)
    shutil.copy(pins.HERE / "payload/check.py", tree / "libexec")
    (tree / "libexec/bkctl").write_text(INTERPRETER)
    (tree / "libexec/bkctl").chmod(0o755)
    (tree / "data").write_bytes(random.Random(1).randbytes(50_000))
    archive.write_layer(tree, folder / "layer", 1)
    archive.write_file(
        [folder / "layer"], target, version="1.2.3", machine=machine, glibc_minor=glibc_minor
    )
    return target


class Host:
    def __init__(self, folder: Path) -> None:
        self.folder, self.base = folder, folder / "un packed"
        self.file = pack(folder)
        self.home = self.base / f"1.2.3-{read_single_file(self.file).build}"
        self.environment = {
            "PATH": f"{folder}/tools:/usr/bin:/bin",
            "BKCTL_UNPACK_DIR": str(self.base),
            "version": "mine",
        }

    def tool(self, name: str, script: str) -> None:
        (self.folder / "tools").mkdir(exist_ok=True)
        (self.folder / "tools" / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.folder / "tools" / name).chmod(0o755)

    def start(self, *command: str | Path) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [*(command or [self.file]), "a b", ""],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def works(self, process: subprocess.Popen[str] | None = None) -> None:
        """The arguments, input, environment and exit code pass through the header unchanged."""
        process = process or self.start()
        assert process.communicate("input") == ("a b||input|mine|", "")
        assert process.returncode == 7

    def refusal(self) -> str:
        process = self.start()
        output, message = process.communicate()
        assert (process.returncode, output, message.count("\n")) == (2, "", 1), message
        assert not list(self.base.glob("*"))
        return message
