"""Give the demo a copy of the real TiDB cluster in examples/real/shop.

    python examples/real_cluster.py unpack DIR     create DIR/stores and DIR/br
    python examples/real_cluster.py damage DIR     damage each store in DIR/stores
    python examples/real_cluster.py compare DIR    compare the CSV files in DIR/rows with SQL's rows

The exit code is 1 if the rows differ, and 2 if DIR does not fit the action.
"""

from __future__ import annotations

import argparse
import csv
import json
import os
import sys
import tarfile
from collections import Counter
from pathlib import Path

import zstandard

REAL = Path(__file__).resolve().parent / "real"
_SHOP = REAL / "shop"
_MARKER = "sample-copy"


def extract(archive: Path, target: Path) -> None:
    """Extract a .tar.zst file."""
    with zstandard.open(archive) as file, tarfile.open(fileobj=file, mode="r|") as tar:
        tar.extractall(target, filter="tar")


def unpack(folder: Path) -> None:
    """Extract the three stores, and br's backups with its log."""
    extract(_SHOP / "stores.tar.zst", folder / "stores")
    extract(_SHOP / "backups.tar.zst", folder / "br")
    (folder / _MARKER).touch()


def damage(folder: Path) -> None:
    """Damage each store in another way, so that every row survives somewhere."""
    first, second, third = sorted(folder.glob("stores/*/db"))
    sst = max(first.glob("*.sst"), key=lambda path: path.stat().st_size)
    with sst.open("r+b") as file:
        file.seek(sst.stat().st_size // 2)
        file.write(bytes(512))
    print(f"{sst}: zeroed a sector")
    wal = max(second.glob("*.log"))
    os.truncate(wal, wal.stat().st_size * 3 // 4)
    print(f"{wal}: cut off the last writes, as a power failure does")
    (manifest,) = third.glob("MANIFEST-*")
    manifest.unlink()
    print(f"{manifest}: deleted")


def compare(folder: Path) -> None:
    """Exit with 1 unless the export of `shop` has the rows that TiDB had when it was killed."""
    with zstandard.open(_SHOP / "tables.json.zst") as file:
        tables = json.load(file)["moments"][-1]["tables"]
    for name in (each for each in tables if each.startswith("shop.")):
        found: Counter[tuple[str | None, ...]] = Counter()
        for path in folder.glob(f"rows/{name}.*.csv"):
            _, *rows = csv.reader(path.read_text().splitlines())
            found.update(tuple(None if each == r"\N" else each for each in row) for row in rows)
        true = Counter(map(tuple, tables[name]["rows"]))
        if found != true:
            missing, extra = (true - found).total(), (found - true).total()
            sys.exit(f"{name}: {missing:,} missing and {extra:,} unexpected rows")
        print(f"{name:15} {found.total():5,} rows, the same as in TiDB")


def main(arguments: list[str] | None = None) -> None:
    """Run the action that the command line names."""
    actions = {"unpack": unpack, "damage": damage, "compare": compare}
    parser = argparse.ArgumentParser(description="Work on a copy of a real TiDB cluster's data.")
    parser.add_argument("action", choices=actions)
    parser.add_argument("folder", metavar="DIR", type=Path)
    options = parser.parse_args(arguments)
    if options.action == "unpack" and options.folder.exists():
        parser.error(f"{options.folder} already exists. Remove it or use another path")
    if options.action != "unpack" and not (options.folder / _MARKER).exists():
        parser.error(f"{options.folder} was not created by `unpack`")
    actions[options.action](options.folder)


if __name__ == "__main__":
    main()
