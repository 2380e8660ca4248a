"""Stubs of the programs that a benchmark runs: bkctl itself, and scripts for the baselines."""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

from bkctl.bench.measure import CommandFailedError

_LDB = """\
case $1 in --version) echo "ldb, not the real one"; exit;; esac
for option; do
  case $option in
    --db=*) db=${option#--db=};;
    --backup_dir=*) out=${option#--backup_dir=};;
  esac
done
test -s "$db/CURRENT" || { echo "no store in $db" >&2; exit 1; }
: > "$db/written-by-ldb"
/bin/mkdir "$out" && echo all > "$out/files"
"""
_TAR = """\
case $1 in --version) echo "tar, not the real one"; exit;; esac
test -s "$2/CURRENT" && echo all > "$5"
"""


def write_script(path: Path, text: str) -> Path:
    """Write an executable shell script."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}")
    path.chmod(0o755)
    return path


def write_directory_peers(folder: Path) -> None:
    """Write stubs of ldb, tar and zstd that accept their arguments and copy nothing."""
    write_script(folder / "ldb", _LDB)
    write_script(folder / "tar", _TAR)
    write_script(folder / "zstd", "")


def write_refscan(folder: Path, full: str, incremental: str) -> Path:
    """Write a refscan stub that prints fixed totals (records, bytes, crc64xor).

    The stub prints `full` if its start timestamp is 0, and otherwise `incremental`.
    """
    return write_script(
        folder / "refscan",
        'test -s "$1/CURRENT" && test -s "$1.regions.json" || exit 1\n'
        'test "$REFSCAN_LEVEL $REFSCAN_BLOCK_KIB" = "1 32" || exit 1\n'
        ': > "$1/written-by-refscan"\n'
        f'case $3 in 0) echo "{full} 1000 0.5";; *) echo "{incremental} 100 0.25";; esac\n',
    )


class StubBkctl:
    """Answers a benchmark's bkctl commands at once, and records them in `calls`.

    `exit_codes` makes the commands with these names fail.
    """

    FULL, INCREMENTAL = "40 4000 17", "4 400 17"

    def __init__(self) -> None:
        self.calls: list[list[str]] = []
        self.exit_codes: dict[str, int] = {}
        self.tables = ["shop.orders"]

    def __call__(self, arguments: Sequence[object]) -> str:
        words = [str(each) for each in arguments]
        self.calls.append(words)
        name, values = words[0], dict(pairwise(words))
        if code := self.exit_codes.get(name):
            raise CommandFailedError(f"bkctl {name}", code, "", f"cannot use {values['--storage']}")
        if name == "backup":
            Path(values["--storage"]).mkdir()
        kvs = 4 if "--start-ts" in words else 40
        report = {"total_kvs": kvs, "total_bytes": kvs * 100, "crc64xor": "11", "size": 500}
        report |= {"seconds": 0.5, "ranges": [{"start_key": "", "end_key": ""}], "regions": []}
        return json.dumps(report | {"tables": self.tables, "rows": 20, "pairs": [{}] * 10})
