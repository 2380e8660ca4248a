"""Parse the TOML file of `--cluster`, which maps store IDs to their directories.

    [stores]
    4 = "/data/tikv-4"
    5 = {path = "/data/tikv-5", raft-dir = "/log/tikv-5", wal-dir = "…", master-key = "…"}

    [[store]]                   the store's path on Dask workers with a matching name or host
    id = 4
    worker = "spare-*"
    path = "/mnt/copy-of-4"

The paths refer to the machines that the Dask workers run on.
"""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.text import toml_text
from bkctl.codec.text.saved_text import decode_text
from bkctl.errors import UsageError
from bkctl.process.files.small import read_small
from bkctl.process.shortage import os_error_reason
from bkctl.raft.histories import Disk
from bkctl.store.open_store import SourceOptions

_MAX_BYTES = 1 << 20
_MAX_ID = 1 << 64
_MAX_DOTS = 64
_PATHS = {
    "path": "path",
    "raft-dir": "raft_dir",
    "wal-dir": "wal_dir",
    "master-key": "master_key",
    "work-dir": "work_dir",
}


class StoreLocation(Struct, frozen=True):
    """An entry of the `--cluster` file: where a TiKV store's directories are on certain machines.

    The entry applies to the Dask workers whose name or host matches the glob pattern `worker`.
    """

    worker: str
    paths: Mapping[str, Path]

    def fits(self, *names: str) -> bool:
        """Return whether this `--cluster` entry applies to a Dask worker with any of `names`."""
        return any(fnmatchcase(name, self.worker) for name in names)


class ClusterStore(Struct, frozen=True):
    """A TiKV store in the cluster file: its ID, and its paths on the Dask workers.

    If several entries match a Dask worker, the last one is used. A store whose ID is not known in
    advance has a `name` for messages; its `id` is then only a number that tells the stores apart.
    `host` is its machine, and `address` is how PD knows it, if these are known.
    """

    id: int
    places: tuple[StoreLocation, ...]
    name: str = ""
    host: str = ""
    address: str = ""

    @property
    def label(self) -> str:
        """How messages refer to the store."""
        return self.name or f"store {self.id}"

    @property
    def path(self) -> Path:
        """The store's first configured path, for messages."""
        return self.places[0].paths["path"]

    @property
    def location(self) -> Path:
        """The store's location as HOST:DIRECTORY, or only the directory if the host is unknown."""
        return Path(f"{self.host}:{self.path}") if self.host else self.path

    def is_disk(self, disk: Disk) -> bool:
        """Return whether this store is `disk`; the stores of a cluster file can share a path."""
        return disk.path == self.location if self.name else disk.ident.store_id == self.id

    def options_on(self, options: SourceOptions, *names: str) -> SourceOptions | None:
        """Return `options` with this store's paths on the Dask worker that has the given names.

        Return None if the cluster file has no paths for that worker.
        """
        fitting = [place for place in self.places if place.fits(*names)]
        if not fitting:
            return None
        paths: dict[str, Any] = dict(fitting[-1].paths)
        return replace(options, **paths)


def read_cluster(path: Path) -> tuple[ClusterStore, ...]:
    """Return the stores of a `--cluster` file by ascending ID; raise UsageError if invalid."""
    document = _load(path)
    places: dict[int, list[StoreLocation]] = {}
    for key, value in document.items():
        if key == "stores" and isinstance(value, dict):
            for name, entry in value.items():
                fields = {"path": entry} if isinstance(entry, str) else entry
                where = f"{path}: stores.{name[:40]}"
                places.setdefault(_id(name, where), []).append(_place(fields, where))
        elif key == "store" and isinstance(value, list):
            for number, entry in enumerate(value, 1):
                where = f"{path}: store {number}"
                if not isinstance(entry, dict):
                    raise UsageError(
                        f"{where} is not a TOML table; in the --cluster file, write each "
                        "store entry as a [[store]] section"
                    )
                fields = {name: each for name, each in entry.items() if name != "id"}
                places.setdefault(_id(entry.get("id"), where), []).append(_place(fields, where))
        else:
            raise UsageError(
                f"{path}: unknown or invalid section {key!a} in the --cluster file; use [stores] "
                "or [[store]]"
            )
    if not places:
        raise UsageError(
            f"{path}: the cluster file lists no stores; add [stores] and lines like 4 = "
            '"/data/tikv"'
        )
    return tuple(ClusterStore(store, tuple(places[store])) for store in sorted(places))


def _load(path: Path) -> dict[str, Any]:
    try:
        text = decode_text(read_small(path, _MAX_BYTES))
        if any(line.count(".") > _MAX_DOTS for line in text.splitlines()):
            # Parsing deeply nested dotted keys takes memory quadratic in their depth.
            raise UsageError(
                f"{path}: invalid cluster file: a line has more than {_MAX_DOTS} dots, which is "
                "the limit for nested TOML keys; shorten that line"
            )
        document: dict[str, Any] = toml_text.loads(text)
    except OSError as e:
        raise UsageError(f"cannot read {path}: {os_error_reason(e)}; check --cluster") from None
    except UnicodeDecodeError:
        raise UsageError(
            f"{path}: the cluster file is not UTF-8, which TOML requires; save it as UTF-8"
        ) from None
    except (ValueError, RecursionError) as e:
        raise UsageError(
            f"{path}: the cluster file is not valid TOML: {str(e)[:200]}; correct the file that "
            "--cluster names"
        ) from None
    return document


def _id(value: object, where: str) -> int:
    text = str(value)
    if isinstance(value, bool) or not text.isdecimal() or not 0 < int(text[:21]) < _MAX_ID:
        raise UsageError(
            f"{where}: invalid store ID {text[:40]!a}; store IDs are positive integers"
        )
    return int(text)


def _place(fields: object, where: str) -> StoreLocation:
    if not isinstance(fields, dict):
        raise UsageError(
            f"{where} must be a path, or a TOML table with the key 'path'; correct this entry "
            "of the --cluster file"
        )
    paths: dict[str, Path] = {}
    worker = "*"
    for name, value in fields.items():
        if name not in (*_PATHS, "worker"):
            known = ", ".join((*_PATHS, "worker"))
            raise UsageError(
                f"{where}: unknown key {name!a}; valid keys are {known}. Correct this entry "
                "of the --cluster file"
            )
        if not isinstance(value, str) or not value.isprintable() or not value:
            raise UsageError(
                f"{where}: {name} must be a non-empty string of printable characters; correct "
                "this setting in the --cluster file"
            )
        if name == "worker":
            worker = value
        elif not value.startswith("/"):
            raise UsageError(
                f"{where}: {name} {value!a} must be an absolute path; correct this setting in "
                "the --cluster file"
            )
        else:
            paths[_PATHS[name]] = Path(value)
    if "path" not in paths:
        raise UsageError(
            f"{where}: the key 'path' (the store's data directory) is missing; add it to this "
            "entry of the --cluster file"
        )
    return StoreLocation(worker, paths)
