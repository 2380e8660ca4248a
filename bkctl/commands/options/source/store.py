"""Declare the options that select TiKV stores and control how they are read."""

from __future__ import annotations

import glob
import os
from collections.abc import Sequence
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from bkctl.commands.framework.command_line import KEY_FILE
from bkctl.commands.framework.declare import WorkDir, is_dry_run, notify, option
from bkctl.commands.framework.option_groups import COMPARED, OptionGroup
from bkctl.commands.options.source.region_map import own_regions_loader, region_map_loader
from bkctl.commands.parsing.sizes_durations import rate
from bkctl.errors import UsageError
from bkctl.process.files.reads import exists, is_dir
from bkctl.store.datadir.priority import Priority
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.ui.terminal import log
from bkctl.verdict.notice import routine

if TYPE_CHECKING:
    from bkctl.security import Tls
    from bkctl.source.model.request import SourceRequest
    from bkctl.source.model.scope import Scope
    from bkctl.store.open_store import SourceOptions


class Recovery(StrEnum):
    """How to handle a store whose MANIFEST or WAL is corrupt."""

    STRICT = "strict"
    POINT_IN_TIME = "point-in-time"
    REBUILD = "rebuild"


class SourceAccess(OptionGroup, frozen=True):
    """Reading stores

    The options that control how TiKV data directories are opened, and which of their data is used.
    """

    allow_minority: Annotated[
        bool,
        option(
            "--allow-minority",
            help=(
                "Include Regions without a Raft quorum, which may be missing recent writes. A "
                "Region has a quorum if the stores that bkctl reads hold a majority of its "
                "voting replicas."
            ),
        ),
        COMPARED,
    ] = False
    raft_log: Annotated[
        RaftLogMode,
        option(
            "--raft-log",
            help=(
                "Which Raft log entries to include if TiKV has not applied them yet: those known "
                "to be committed, all of them, or none (ignore)."
            ),
        ),
        COMPARED,
    ] = RaftLogMode.COMMITTED
    raft_dir: Annotated[
        list[Path] | None,
        option(
            "--raft-dir",
            metavar="PATH",
            help=(
                "Raft log directory (raft-engine/ or raft/), if it is outside the TiKV data "
                "directory. With several stores, repeat the option in the order of --db, or "
                "specify DB=PATH for each store that needs it."
            ),
        ),
    ] = None
    wal_dir: Annotated[
        list[Path] | None,
        option(
            "--wal-dir",
            metavar="PATH",
            help=(
                "RocksDB write-ahead log (WAL) directory, if it is outside --db. With several "
                "stores, repeat the option like --raft-dir."
            ),
        ),
    ] = None
    work_dir: WorkDir = None
    recovery: Annotated[
        Recovery,
        option(
            "--recovery",
            help=(
                "What to do if the end of the store's WAL or MANIFEST is corrupt: fail (strict), "
                "or use the records before the corruption (point-in-time). If the MANIFEST or an "
                "SST file is lost, rebuild reconstructs the store from the remaining files; "
                "it requires --skip-damaged, and deleted rows can reappear."
            ),
        ),
        COMPARED,
    ] = Recovery.STRICT
    master_key: Annotated[
        Path | None,
        option(
            "--master-key",
            metavar="FILE",
            help=(
                "Master key file of a store that is encrypted at rest. Default: the path in "
                "the store's last_tikv.toml."
            ),
        ),
        KEY_FILE,
    ] = None
    data_key: Annotated[
        list[Path] | None,
        option(
            "--data-key",
            metavar="FILE",
            help=(
                "File with the unwrapped data key of a store whose master key is in a KMS, as raw "
                "bytes, hexadecimal or Base64. Without it, bkctl prints the cloud command that "
                "unwraps the key. With several stores, repeat the option in any order."
            ),
        ),
        KEY_FILE,
    ] = None
    read_limit: Annotated[
        str | None,
        option(
            "--read-limit",
            metavar="SIZE",
            help=(
                "Maximum bytes per second to read from each store's data files and logs, such "
                "as 50MiB. Default: no limit."
            ),
        ),
    ] = None
    priority: Annotated[
        Priority,
        option(
            "--priority",
            help=(
                "CPU and I/O priority of the processes that read a store. With auto, it is low if "
                "TiKV is running on the store, and normal otherwise."
            ),
        ),
    ] = Priority.AUTO
    flush: Annotated[
        bool,
        option(
            "--flush/--no-flush",
            help=(
                "Ask a running TiKV with a large WAL to flush its memtables, so that the WAL need "
                "not be read. The flush can briefly slow transactions."
            ),
        ),
    ] = False

    def request(
        self,
        stores: Sequence[SourceOptions],
        scope: Scope,
        store_id: int | None,
        region_map: str | None = None,
        pd: str | None = None,
        tls: Tls | None = None,
    ) -> SourceRequest:
        """Return the request to read `scope` from `stores`, which come from `openings`.

        `region_map` is the value of --region-map, or None for a command without that option.
        `pd` and `tls` serve only to load that map.
        """
        from bkctl.source.model.request import SourceRequest

        return SourceRequest(
            source=stores[0],
            others=tuple(stores[1:]),
            scope=scope,
            store_id=store_id,
            load_regions=own_regions_loader(store_id)
            if region_map is None
            else region_map_loader(region_map, store_id, pd, tls),
            asks_pd=region_map == "pd",
            selects_replicas=region_map in (None, "store"),
            allow_minority=self.allow_minority,
        )

    def with_proofs(
        self, stores: Sequence[SourceOptions], pd: str | None, tls: Tls | None
    ) -> list[SourceOptions]:
        """Return the settings `stores`, changed so that running stores can skip their Raft logs.

        The cluster at `pd` is instead asked to confirm that each replica is up to date, and may
        flush memtables to shorten the WAL. Without `pd`, the settings are unchanged.
        """
        if pd is None:
            self._warn_of_flush(stores)
            return list(stores)
        from bkctl.source.prover import ClusterProver

        prover = ClusterProver(pd, tls, notify, may_flush=self.flush and not is_dry_run())
        return [replace(each, prover=prover) for each in stores]

    def proving(self, request: SourceRequest) -> SourceRequest:
        """Return `request`, changed so that running stores can be read without their Raft logs.

        The request's cluster, if any, is instead asked to confirm that each replica is up to date.
        """
        if (cluster := request.cluster) is None:
            self._warn_of_flush((request.source, *request.others))
            return request
        first, *others = self.with_proofs(
            (request.source, *request.others), cluster.pd, cluster.tls
        )
        return replace(request, source=first, others=tuple(others))

    def _warn_of_flush(self, stores: Sequence[SourceOptions]) -> None:
        from bkctl.store.datadir.layout import any_in_use

        if self.flush and not is_dry_run() and any_in_use([each.path for each in stores]):
            notify("--flush has no effect without the cluster's PD; specify it with --pd")

    def openings(
        self,
        stores: Sequence[str | Path] | None,
        *,
        name: str = "--db",
        api_version: int | None = None,
        salvages: bool = False,
        store_id: int | None = None,
    ) -> list[SourceOptions]:
        """Return the settings for opening each TiKV store in `stores` (paths or glob patterns).

        - `name`: the option that supplied the paths, for use in messages.
        - `api_version`: the value of --api-version as a number, or None to read it from the store.
        - `salvages`: whether to open the stores in salvage mode, as --skip-damaged needs.
        - `store_id`: the value of --store-id, or None to read it from the store.
        """
        from bkctl.store.open_store import SourceOptions

        read_limit = rate("--read-limit", self.read_limit)
        if self.recovery is Recovery.REBUILD and not salvages:
            raise UsageError(
                "--recovery rebuild requires --skip-damaged, because a rebuilt store can have "
                "missing or deleted rows; add --skip-damaged to bkctl backup or bkctl export"
            )
        paths = [path for each in stores or () for path in _matches(name, each)]
        paths = [store for path in paths for store in _stores_at(name, path)]
        wal_dirs, raft_dirs = (
            dirs_by_store(
                each, given or (), name, paths, is_ordered=len(paths) == len(stores or ())
            )
            for each, given in (("--wal-dir", self.wal_dir), ("--raft-dir", self.raft_dir))
        )
        found = [
            SourceOptions(
                path,
                self.work_dir,
                wal_dir,
                self.recovery is Recovery.POINT_IN_TIME,
                api_version,
                self.raft_log,
                raft_dir,
                master_key=self._key_file(path),
                salvages=salvages,
                store_id=store_id,
                warn=lambda message: log.warning("key_file", message),
                read_limit=read_limit,
                priority=self.priority,
                rebuilds=self.recovery is Recovery.REBUILD,
            )
            for path, wal_dir, raft_dir in zip(paths, wal_dirs, raft_dirs, strict=True)
        ]
        if len(found) < 2:
            return found
        from bkctl.raft.shared_logs import with_own_raft_logs

        return with_own_raft_logs(found)

    def _key_file(self, store: Path) -> Path | None:
        """Return the file that decrypts the store's key dictionary: its data key or master key."""
        if not self.data_key:
            return self.master_key
        from bkctl.store.encryption.data_key_choice import data_key_of

        return data_key_of(store, self.data_key) or self.master_key


Dbs = Annotated[
    list[str] | None,
    option(
        "--db",
        metavar="PATH",
        help=(
            "TiKV data directory to read. You can also specify its db/ subdirectory or, with "
            "--raw, any RocksDB directory. To read several stores of one cluster, repeat the "
            "option or use a pattern ('DIR/tikv*')."
        ),
    ),
]


More = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[PATH]...",
        help=(
            "Additional store directories, treated like --db. They let you write an unquoted "
            "pattern, such as --db /mnt/tikv*, which the shell expands into several paths."
        ),
    ),
]


CompareReplicas = Annotated[
    bool,
    option(
        "--compare-replicas",
        help=(
            "Compare the replicas of every Region first, and read the keys that differ from the "
            "majority. This reads every store once more."
        ),
    ),
    COMPARED,
]


def check_comparable(stores: Sequence[SourceOptions]) -> None:
    """Raise UsageError unless there are several stores, as --compare-replicas requires."""
    if len(stores) < 2:
        raise UsageError(
            "--compare-replicas needs several stores; specify all of them with --db or "
            "--topology, or remove --compare-replicas"
        )


def check_region_map(choice: str) -> None:
    """Raise UsageError unless --region-map is `store`, as reading several stores requires."""
    if choice != "store":
        raise UsageError(
            "when several stores are read, Regions must come from the stores' own records; "
            "specify --region-map store to use the Region metadata in each store"
        )


def _stores_at(name: str, path: Path) -> list[Path]:
    """Return the TiKV data directories inside `path`, or `[path]` if it contains none."""
    from bkctl.store.datadir.layout import stores_in

    if not (found := stores_in(path)):
        return [path]
    store_names = ", ".join(each.name for each in found)
    notify(
        routine(
            f"{name} {path}: contains {len(found)} stores, which are read as one cluster: "
            f"{store_names}"
        )
    )
    return found


def _matches(name: str, text: str | Path) -> list[Path]:
    """Expand a path or glob pattern into directories; raise UsageError if nothing matches."""
    if text == "":
        raise UsageError(f"{name} is empty; specify the TiKV data directory")
    if isinstance(text, Path) or not glob.has_magic(text) or exists(text):
        return [Path(text)]
    found = [Path(each) for each in sorted(glob.glob(text)) if is_dir(each)]
    if not found:
        raise UsageError(
            f"{name} {text}: no directory matches the pattern; check the path, and that this user "
            "may list it"
        )
    return found


def dirs_by_store(
    option: str, values: Sequence[Path], name: str, stores: Sequence[Path], *, is_ordered: bool
) -> list[Path | None]:
    """Return the directory that `option` specifies for each of `stores`, or None if it has none.

    `values` are either one directory per store, in order, or of the form DB=DIR. `name` is the
    option that supplied the stores, and `is_ordered` is whether the user listed them one by one.
    Raise UsageError unless each directory belongs to exactly one store.
    """
    if not values or not stores:
        return [None] * len(stores)
    # An environment variable is split at colons, which the name of a directory can also contain.
    if os.path.isdir(whole := os.pathsep.join(map(str, values))):
        values = [Path(whole)]
    named = [str(each) for each in values if "=" in str(each) and not os.path.isdir(each)]
    if not named:
        found: list[Path | None] = list(_in_order(option, values, name, stores, is_ordered))
    elif len(named) < len(values):
        raise UsageError(f"{option}: the forms DIR and DB=DIR cannot be mixed; use only one")
    else:
        found = [None] * len(stores)
        for text in named:
            number, directory = _split(option, text, name, stores)
            if found[number] is not None:
                raise UsageError(
                    f"{option} is specified twice for the store {stores[number]}; remove one"
                )
            found[number] = directory
    real = [os.path.realpath(each) for each in found if each is not None]
    if shared := next((each for each in real if real.count(each) > 1), None):
        raise UsageError(
            f"{option} {shared} is specified for several stores; specify each store's own directory"
        )
    return found


def _in_order(
    option: str, values: Sequence[Path], name: str, stores: Sequence[Path], is_ordered: bool
) -> Sequence[Path]:
    by_name = f"name the store of each directory, as in {option} {stores[0]}=DIR"
    if len(stores) == 1:
        values = values[-1:]  # As with other options, a later value overrides an earlier one.
    if len(values) > len(stores):
        raise UsageError(
            f"{option} is specified {len(values)} times, but a store has only one such directory "
            f"and {name} selects {len(stores)}; remove the extra ones"
        )
    if len(values) < len(stores):
        raise UsageError(
            f"{option} applies to a single store, but {name} selects {len(stores)}; repeat it "
            f"for each store in the order of {name}, or {by_name}"
        )
    if not is_ordered:
        raise UsageError(
            f"{option}: the stores have no explicit order, because one {name} selects several of "
            f"them; {by_name}"
        )
    return values


def _split(option: str, text: str, name: str, stores: Sequence[Path]) -> tuple[int, Path]:
    """Parse DB=DIR into the index of the store and the directory. Both paths may contain `=`."""
    for at in (at for at, character in enumerate(text[:-1]) if at and character == "="):
        store = text[:at]
        numbers = [n for n, each in enumerate(stores) if _data_dir(each) == _data_dir(Path(store))]
        numbers = numbers or [n for n, each in enumerate(stores) if each.name == store]
        if len(numbers) == 1:
            return numbers[0], Path(os.path.expanduser(text[at + 1 :]))
    raise UsageError(
        f"{option} {text}: expected an existing directory or DB=DIR, where DB is one of the "
        f"{name} stores: {', '.join(map(str, stores))}"
    )


def _data_dir(store: Path) -> str:
    return os.path.realpath(store.parent if store.name == "db" else store)
