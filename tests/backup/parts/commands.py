"""Run `bkctl backup --part` and `bkctl seal` through the command line."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.support.console import Outcome, bkctl


class Fleet:
    """Runs per-store backups (`--part`) of several stores with a shared storage and options."""

    def __init__(self, stores: list[Path], storage: Path, **options: object) -> None:
        self.stores, self.storage = stores, storage
        self.name = str(options.pop("name", "night"))
        self.options: list[object] = []
        for name, value in options.items():
            option = "--" + name.replace("_", "-")
            self.options += [option] if value is True else [option, value]

    @property
    def folder(self) -> Path:
        """The backup's directory."""
        return self.storage / self.name

    def part(self, number: int, *more: object) -> Outcome:
        return bkctl(
            "backup",
            "--part",
            "--db",
            self.stores[number],
            "--region-map",
            "store",
            "--storage",
            self.storage,
            "--name",
            self.name,
            "--json",
            "--progress",
            "none",
            *self.options,
            *more,
        )

    def parts(self, *numbers: int) -> None:
        for number in numbers:
            done = self.part(number)
            assert done.code == 0, done.stderr

    def seal(self, *more: object) -> Outcome:
        return bkctl("seal", self.name, "--storage", self.storage, "--json", *more)

    def together(self, *numbers: int) -> Any:
        """Back up the given stores with one command, without `--part`, and return the report."""
        dbs = [word for number in numbers for word in ("--db", self.stores[number])]
        done = bkctl(
            "backup",
            *dbs,
            "--region-map",
            "store",
            "--storage",
            f"{self.storage}-together",
            "--name",
            self.name,
            "--json",
            "--progress",
            "none",
            *self.options,
        )
        assert done.code in (0, 7), done.stderr
        return done.document


def content(report: Any) -> list[object]:
    """Return the fields of a report that must be equal however the backup was taken.

    Exact recovery points are omitted, because each per-store backup derives its own.
    """
    covered: list[dict[str, object]] = []
    for each in report["covered"]:
        known = {name: value for name, value in each.items() if not name.endswith("_text")}
        known["through"] = each["through"] > 0
        if covered and {**covered[-1], "start_key": "", "end_key": ""} == {
            **known,
            "start_key": "",
            "end_key": "",
        }:
            covered[-1]["end_key"] = each["end_key"]
        else:
            covered.append(known)
    report = {**report, "covered": covered}
    names = (
        *("status", "mode", "start_ts", "end_ts", "store_id", "cluster_id", "ranges", "total_kvs"),
        *("total_bytes", "crc64xor", "covered", "uncovered", "skipped", "gaps", "base"),
        *("decided_locks", "errors"),
    )
    return [report[name] for name in names] + [report.get("minority")]
