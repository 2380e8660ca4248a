"""Build the `bkctl backup --part` commands that `bkctl seal` tells the user to run."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from bkctl.sst.write.writer import DEFAULT_SST_MAX_SIZE
from bkctl.store.datadir.priority import Priority

if TYPE_CHECKING:
    from bkctl.backup.parts.state import PartState
    from bkctl.backup.request import BackupRequest
    from bkctl.source.dispatch.lock_retry import Timeout

_PLACE = "PATH"


def host_options(request: BackupRequest, wait: Timeout | None) -> tuple[str, ...]:
    """Return the options that a repeated run needs and that are not in the shared settings."""
    source, cluster = request.source, request.cluster
    words = [] if cluster is None else ["--pd", cluster.pd]
    if request.resolve_locks:
        words.append("--resolve-locks")
    elif cluster is not None:
        words.append("--no-resolve-locks")
    for option, timeout in (("--wait-locks", request.wait_locks), ("--wait", wait)):
        words += [] if timeout is None else [option, f"{timeout.seconds:.0f}s"]
    paths = {
        "--wal-dir": source.wal_dir,
        "--raft-dir": source.raft_dir,
        "--work-dir": source.work_dir,
        "--master-key": source.master_key,
    }
    if cluster is not None and cluster.tls is not None:
        paths |= {"--ca": cluster.tls.ca, "--cert": cluster.tls.cert, "--key": cluster.tls.key}
    for option, path in paths.items():
        words += [] if path is None else [option, str(path.absolute())]
    for option, rate in (("--rate-limit", request.rate_limit), ("--read-limit", source.read_limit)):
        words += [] if rate is None else [option, str(rate)]
    if cluster is not None:
        words += ["--gc-ttl", f"{0 if request.gc_hold is None else request.gc_hold.seconds}s"]
    if source.prover is not None and source.prover.may_flush:
        words.append("--flush")
    if source.priority is not Priority.AUTO:
        words += ["--priority", source.priority.value]
    return tuple(words)


def build_part_command(
    settings: Mapping[str, object],
    url: str,
    name: str,
    db: str = _PLACE,
    options: Sequence[str] = (),
) -> str:
    """Return the `bkctl backup --part` command line for a backup that was
    started with `settings`.
    """
    words = ["--db", db, "--region-map", "store", "--storage", url, "--name", name]
    if settings.get("base"):
        words.append("--incremental")
    elif settings.get("start_ts"):
        words += ["--start-ts", str(settings["start_ts"])]
    words += ["--end-ts", str(settings.get("end_ts"))]
    for option, setting in (("--start-key", "start_key"), ("--end-key", "end_key")):
        words += [option, str(settings[setting])] if settings.get(setting) else []
    if settings.get("mode") == "raw":
        words += ["--raw", "--cf", str(settings.get("cf"))]
    if (codec := settings.get("compression", "zstd")) != "zstd":
        words += ["--compression", str(codec)]
    if settings.get("compression_level") is not None:
        words += ["--compression-level", str(settings["compression_level"])]
    if (size := settings.get("sst_max_size")) != DEFAULT_SST_MAX_SIZE:
        words += ["--sst-max-size", str(size)]
    if settings.get("recovery"):
        words += ["--recovery", str(settings["recovery"])]
    if settings.get("allow-minority"):
        words.append("--allow-minority")
    if settings.get("schemas") is False:
        words.append("--no-schemas")
    if settings.get("crypter.method"):
        words += ["--crypter.method", str(settings["crypter.method"]), "--crypter.key-file", "FILE"]
    tables = settings.get("filter")
    for text in tables if isinstance(tables, list) else ():
        words += ["--filter", str(text)]
    return f"bkctl backup --part {shlex.join([*words, *options])}"


def run_again(state: PartState, settings: Mapping[str, object], url: str, name: str) -> str:
    """Return an instruction for the user to repeat a store's `bkctl backup --part` command.

    It names the host and data directory that the store recorded in `state`.
    """
    command = build_part_command(settings, url, name, state.db or _PLACE, state.options)
    return f"on {state.host or 'its machine'} (store {state.store_id}): {command}"


def run_first(
    store_id: int, settings: Mapping[str, object], url: str, name: str, options: Sequence[str] = ()
) -> str:
    """Return an instruction for the user to run `bkctl backup --part` for a missing store.

    The store's data directory is unknown, so the command has a placeholder for it. `options` are
    those that another store used.
    """
    command = build_part_command(settings, url, name, options=options)
    return f"on the machine of store {store_id}: {command}"
