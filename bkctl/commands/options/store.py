"""The options of commands that open stores: which ones, and how they are read."""

from __future__ import annotations

import glob
from collections.abc import Sequence
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from bkctl.commands.framework.declare import WorkDir, notify, option
from bkctl.commands.framework.option_groups import COMPARED, OptionGroup
from bkctl.errors import UsageError
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.store.open_store import SourceOptions


class Recovery(str, Enum):
    """What to do about a damaged tail of the store's MANIFEST or write-ahead log."""

    STRICT = "strict"
    POINT_IN_TIME = "point-in-time"


class SourceAccess(OptionGroup, frozen=True):
    """How stores are read"""

    allow_minority: Annotated[
        bool,
        option(
            "--allow-minority",
            help="Include regions with fewer than a majority of voters available.",
        ),
        COMPARED,
    ] = False
    raft_log: Annotated[
        RaftLogMode,
        option(
            "--raft-log",
            help="How much raft log to apply: what is known as committed, all there is, or "
            "nothing.",
        ),
        COMPARED,
    ] = RaftLogMode.COMMITTED
    raft_dir: Annotated[
        Path | None,
        option(
            "--raft-dir",
            metavar="PATH",
            help="Where the raft log is (raft-engine/ or raft/), if not in the data directory.",
        ),
    ] = None
    wal_dir: Annotated[
        Path | None,
        option("--wal-dir", metavar="PATH", help="Where the write-ahead logs are, if not in --db."),
    ] = None
    work_dir: WorkDir = None
    recovery: Annotated[
        Recovery,
        option("--recovery", help="Refuse a damaged end of log, or take what lies before it."),
        COMPARED,
    ] = Recovery.STRICT
    master_key: Annotated[
        Path | None,
        option(
            "--master-key",
            metavar="FILE",
            help="The master key of a store encrypted at rest; default: where last_tikv.toml has "
            "it.",
        ),
    ] = None

    def openings(
        self,
        stores: Sequence[str | Path] | None,
        *,
        name: str = "--db",
        api_version: int | None = None,
        salvages: bool = False,
        store_id: int | None = None,
    ) -> list[SourceOptions]:
        """How to open stores that an option called `name` has; none where it has none.

        Texts may be patterns.
        """
        from bkctl.store.open_store import SourceOptions

        paths = [path for each in stores or () for path in _matches(name, each)]
        paths = [store for path in paths for store in _stores_at(name, path)]
        for option_name, given in (("--wal-dir", self.wal_dir), ("--raft-dir", self.raft_dir)):
            if given is not None and len(paths) > 1:
                raise UsageError(f"{option_name} is one store's; it cannot go with several {name}")
        return [
            SourceOptions(
                path,
                self.work_dir,
                self.wal_dir,
                self.recovery is Recovery.POINT_IN_TIME,
                api_version,
                self.raft_log,
                self.raft_dir,
                master_key=self.master_key,
                salvages=salvages,
                store_id=store_id,
                warn=lambda message: log.warning("key_file", message),
            )
            for path in paths
        ]


Dbs = Annotated[
    list[str] | None,
    option(
        "--db",
        metavar="PATH",
        help="The store: a TiKV data directory, its db/, or any RocksDB directory for --raw. Given "
        "more than once, or as a pattern ('DIR/tikv*'): the stores of one cluster.",
    ),
]


More = Annotated[
    list[str] | None,
    typer.Argument(metavar="[PATH]...", help="More of --db: what a pattern without quotes gives."),
]


def check_region_map(choice: str) -> None:
    """Raise UsageError for a --region-map that cannot be that of several stores."""
    if choice != "store":
        raise UsageError(
            "the regions of several stores are those of their own records; give --region-map store"
        )


def _stores_at(name: str, path: Path) -> list[Path]:
    """The path, or the stores in it, if it is a folder of such."""
    from bkctl.store.datadir.layout import stores_in

    if not (found := stores_in(path)):
        return [path]
    shown = ", ".join(each.name for each in found)
    notify(f"{name} {path}: holds {len(found)} stores, which are taken as one cluster: {shown}")
    return found


def _matches(name: str, text: str | Path) -> list[Path]:
    """The path, or all directories that a pattern matches; UsageError for none."""
    if text == "":
        raise UsageError(f"{name} is empty; give the TiKV data directory")
    if isinstance(text, Path) or not glob.has_magic(text) or Path(text).exists():
        return [Path(text)]
    found = [Path(each) for each in sorted(glob.glob(text)) if Path(each).is_dir()]
    if not found:
        raise UsageError(f"{name} {text}: no directory matches the pattern")
    return found
