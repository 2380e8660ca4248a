"""Play one round: damage a copy of the stores, follow the doctor's advice, and judge the result."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import zlib
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from random import Random

from msgspec import Struct, field

from tests.support.ssh_hosts import SshHosts
from tests.system.rescue.damage import Damage, choose, inflict
from tests.system.rescue.forks import Outcome, run_bkctl, run_captured, spawn_bkctl
from tests.system.rescue.judge import judge
from tests.system.rescue.parity import differences, doctor_results
from tests.system.rescue.truth import Truth, key_arguments, store_arguments

_PUBLISHED = (0, 7, 8)
"""The exit codes of a backup that was published: whole, without a quorum, or partial."""

_DICTIONARIES = {"file-dict", "key-dict"}
"""Without these, an encrypted store cannot be decrypted, so the doctor may have no command."""

_LDB_SETS = {"one", "restarted"}
"""RocksDB's ldb knows neither encryption nor Titan, and repairs one store, not a cluster."""

_LDB_STEPS = (
    "repair",
    "drop_column_family lock",
    "create_column_family lock",
    "create_column_family write",
)
"""The steps after the repair make its result readable; those that are not needed just fail.

The repair drops column families without SST files, and locks would block a read without Raft logs.
"""


class Round(Struct):
    """One line of the campaign's log. See `judge.Verdict` for `saved`, `certain` and `stale`.

    `results` has what must be the same with --db and with --topology.
    """

    seed: int
    set: str
    damages: list[Damage] = field(default_factory=list)
    command: str | None = None
    expected_exit: int | None = None
    exit: int | None = None
    saved: float = 0.0
    certain: float = 0.0
    stale: int = 0
    results: dict[str, str] = field(default_factory=dict)
    violations: dict[str, str] = field(default_factory=dict)
    ldb_saved: float | None = None
    ldb_stale: int | None = None
    cpu_seconds: float = 0.0


class Settings(Struct, frozen=True):
    """A campaign's settings. With `options`, run `bkctl backup` instead of the doctor's advice."""

    options: list[str] | None = None
    with_ldb: bool = False
    with_topology: bool = False


class _Access(Struct, frozen=True):
    """The options that name the stores, the function that runs bkctl, and its directory."""

    stores: list[str]
    run: Callable[[Sequence[str], Path, str], Outcome]
    folder: Path


def damages_of(seed: int, name: str, intact: Path, truth: Truth) -> list[Damage]:
    return choose(Random(f"{name} {seed}"), intact, truth.kinds)


def play(result: Round, intact: Path, truth: Truth, folder: Path, settings: Settings) -> None:
    """Play a round in `folder` on hard links to the stores in `intact`, and fill in `result`."""
    root = folder / "stores"
    shutil.copytree(intact, root, copy_function=os.link)
    for damage in result.damages:
        inflict(damage, root)
    before = _state(root)
    _rescue(result, truth, _Access(store_arguments(result.set, root), run_bkctl, folder), settings)
    if settings.with_ldb and result.set in _LDB_SETS:
        _repair_with_ldb(result, truth, folder)
    if settings.with_topology:
        _rescue_on_hosts(result, truth, folder, settings)
    if changed := sorted({name for name, _ in before.items() ^ _state(root).items()}):
        result.violations["source-changed"] = ", ".join(changed)
    is_confined = len({damage.store for damage in result.damages}) == 1
    if result.set in ("dead3", "txn-three") and is_confined and (result.saved < 1 or result.stale):
        result.violations["replica-unused"] = "only one store of three is damaged"


def _rescue_on_hosts(result: Round, truth: Truth, folder: Path, settings: Settings) -> None:
    """Repeat the rescue with --topology, and require the results that it had with --db."""
    remote, home = Round(result.seed, result.set, result.damages), folder / "topology"
    with SshHosts(home) as hosts:
        hosts.add(sorted((folder / "stores").iterdir()))
        stores = ["--topology", "prod", "--ssh-accept-new", *key_arguments(result.set)]
        _rescue(remote, truth, _Access(stores, spawn_bkctl, home), settings)
    found = remote.violations | differences(result.results, remote.results)
    result.violations |= {f"topology-{name}": text for name, text in found.items()}


def _rescue(result: Round, truth: Truth, access: _Access, settings: Settings) -> None:
    repository = access.folder / "repository"
    options = [*access.stores, "--storage", str(repository)]
    if settings.options is None:
        arguments = _ask_doctor(result, options, access)
    else:
        arguments = ["backup", *options, "--crypter.method", "plaintext", *settings.options]
        result.command = shlex.join(["bkctl", *arguments])
    if arguments is None:
        return
    outcome = access.run(arguments, access.folder, "rescue")
    result.results["exit"] = str(outcome.exit)
    result.exit = outcome.exit
    if not _has_ended_well(result, outcome, "the command"):
        return
    backup = _published(repository)
    if outcome.exit not in _PUBLISHED or backup is None:
        result.violations["command-failed"] = outcome.last_words
        return
    verdict = judge(truth, backup, outcome.exit)
    result.saved, result.certain, result.stale = verdict.saved, verdict.certain, verdict.stale
    result.results |= verdict.rows
    result.violations |= verdict.violations


def _ask_doctor(result: Round, options: list[str], access: _Access) -> list[str] | None:
    """Return the arguments of the command that the doctor prints, without the program's name."""
    outcome = access.run(["doctor", *options, "--json"], access.folder, "doctor")
    if not _has_ended_well(result, outcome, "doctor"):
        return None
    try:
        advice = json.loads(outcome.stdout)
        result.command, arguments = advice["command"], advice["arguments"]
    except (ValueError, KeyError):
        result.violations["doctor-failed"] = f"exit {outcome.exit}: {outcome.last_words}"
        return None
    result.results |= doctor_results(advice, outcome.exit)
    result.expected_exit = advice.get("expected_exit_code")
    if not result.command:
        if not _DICTIONARIES & {damage.kind for damage in result.damages}:
            result.violations["no-command"] = advice.get("reason") or outcome.last_words
        return None
    printed = shlex.split(result.command)
    if printed[0] != "bkctl" or arguments not in (printed, printed[1:]):
        result.violations["command-differs"] = f"the arguments are {arguments}"
    return printed[1:]


def _has_ended_well(result: Round, outcome: Outcome, what: str) -> bool:
    if outcome.exit is None:
        result.violations["hang"] = f"{what}: {outcome.last_words}"
    elif outcome.has_crashed:
        result.violations["traceback"] = f"{what}, exit {outcome.exit}: {outcome.last_words}"
    return outcome.exit is not None and not outcome.has_crashed


def _published(repository: Path) -> Path | None:
    return next((meta.parent for meta in repository.glob("*/backupmeta")), None)


def _state(root: Path) -> dict[str, tuple[int, ...]]:
    """Describe each file and directory, so that any change to one shows."""
    state: dict[str, tuple[int, ...]] = {}
    for path in root.rglob("*"):
        status = path.lstat()
        checksum = zlib.crc32(path.read_bytes()) if path.is_file() else 0
        facts = status.st_ino, status.st_mode, status.st_size, status.st_mtime_ns, checksum
        state[str(path.relative_to(root))] = facts
    return state


def _repair_with_ldb(result: Round, truth: Truth, folder: Path) -> None:
    """Record the share of rows that can be read after `ldb repair` on a copy of the store."""
    db, repository = folder / "ldb" / "db", folder / "ldb-repository"
    unknown = shutil.ignore_patterns("OPTIONS-*")  # ldb cannot parse the options of TiKV's RocksDB.
    shutil.copytree(folder / "stores" / "tikv1" / "db", db, ignore=unknown)
    for number, step in enumerate(_LDB_STEPS):
        ldb = ["ldb", f"--db={db}", *step.split()]
        run_captured(partial(os.execvp, "ldb", ldb), folder, f"ldb-{number}")
    options = ["--raft-log", "ignore", "--region-map", "none", "--skip-damaged"]
    options += ["--name", "ldb-partial"]  # With this name, missing values are skipped too.
    if not any(db.glob("*.log")):  # The repair has turned the WAL into SST files.
        (folder / "ldb" / "no-wal").mkdir()
        options += ["--wal-dir", str(folder / "ldb" / "no-wal")]
    arguments = ["backup", "--db", str(db), "--storage", str(repository), *options]
    outcome = run_bkctl(arguments, folder, "ldb-backup")
    result.ldb_saved, result.ldb_stale = 0.0, 0
    if outcome.exit is not None and (backup := _published(repository)):
        verdict = judge(truth, backup, outcome.exit)
        result.ldb_saved, result.ldb_stale = verdict.saved, verdict.stale
