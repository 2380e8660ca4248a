"""Test Dask backups on one machine: results, lost workers and rejected input."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import ANY

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from bkctl.backup.pipeline import take_backup
from bkctl.backup.request import BackupRequest
from bkctl.commands.options.source.region_map import load_region_map
from bkctl.errors import UsageError
from bkctl.remote.dask.cluster_file import read_cluster
from bkctl.remote.dask.executor import DaskExecutor
from bkctl.remote.dask.scheduler import Scheduler
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import Report
from bkctl.source.model.scope import Scope
from bkctl.storage.url import open_storage, parse_storage
from bkctl.store.open_store import SourceOptions
from examples.tikv_store import TikvStore
from tests.remote.dask.machines import (
    DaskCluster,
    Worker,
    await_that,
    dask_cluster,
    end,
    finished,
    is_gone,
)
from tests.remote.dask.stores import (
    FIRST_ID,
    SECOND_ID,
    STORE_IDS,
    figures,
    window_options,
    write_cluster_file,
)
from tests.support.console import Outcome, bkctl
from tests.support.planted_bugs import plant
from tests.support.real_stores import require_real, truth, unpack
from tests.support.soak import IS_SOAK, some
from tests.support.take_backup import Quiet
from tests.tidb.made import MadeTidb, number, row_key, row_v1
from tests.tidb.stores import START_TS

pytestmark = pytest.mark.thorough


def window(name: str) -> dict[str, object]:
    found: dict[str, object] = next(w for w in truth("txn-three")["windows"] if w["name"] == name)
    return found


@pytest.fixture(scope="module")
def stores(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """Return the data directories of a real three-store cluster, which tests must not change."""
    return unpack("txn-three", tmp_path_factory.mktemp("txn-three"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DaskCluster]:
    """A scheduler, to which tests add workers that they also end."""
    with dask_cluster(tmp_path_factory.mktemp("dask")) as found:
        yield found


@pytest.fixture
def workers(cluster: DaskCluster) -> Iterator[Callable[..., list[Worker]]]:
    """Provide a function that returns a Dask worker for each given resource specification.

    Matching workers of earlier tests are reused, because starting one takes seconds. The others are
    stopped.
    """
    own: list[Worker] = []

    def start(*resources: str, **env: str) -> list[Worker]:
        living = [each for each in cluster.workers if each.process.poll() is None]
        free = [each for each in living if each not in own]
        fits: list[Worker | None] = []
        for wanted in resources:
            fit = next((each for each in free if (each.resources, each.env) == (wanted, env)), None)
            if fit is not None:
                free.remove(fit)
            fits.append(fit)
        first = len(cluster.workers)

        def worker_at(place: int) -> Worker:
            # Not their sum: where others go on, fewer are started than there are places.
            name = f"w{first}-{place}"
            return fits[place] or cluster.start_worker(name, resources[place], None, **env)

        with ThreadPoolExecutor() as threads:
            own.extend(threads.map(worker_at, range(len(resources))))
        for worker in free:
            end(worker.process)
        return own

    yield start
    for worker in own:
        if worker.env:
            end(worker.process)


def asked_for(
    cluster: DaskCluster, file: Path, repository: Path, *options: object
) -> tuple[object, ...]:
    return (
        *("backup", "--executor", cluster.executor, "--cluster", file, "--json"),
        *("--region-map", "store", "--storage", repository, "--progress", "none", *options),
    )


def begin(
    cluster: DaskCluster, file: Path, repository: Path, *options: object
) -> subprocess.Popen[str]:
    return cluster.begin(*asked_for(cluster, file, repository, *options))


def back_up(cluster: DaskCluster, file: Path, repository: Path, *options: object) -> Outcome:
    return bkctl(*asked_for(cluster, file, repository, *options))


SLOW = ("--rate-limit", "64KiB", "--log-format", "json", "--progress", "plain")


def begin_slowly(
    cluster: DaskCluster, file: Path, repository: Path, *options: object
) -> subprocess.Popen[str]:
    """Start a backup that is throttled to last some seconds; return once it is reading ranges."""
    process = begin(cluster, file, repository, *options, *SLOW)
    assert process.stderr is not None
    while '"running"' not in (line := process.stderr.readline()):
        assert line, "it ended before"
    return process


def majority(workers: Callable[..., list[Worker]]) -> list[Worker]:
    """Return Dask workers for the first two stores, which have all of the cluster's data."""
    return workers(*(f"store-{store_id}=2" for store_id in STORE_IDS[:2]))


def agents_of(worker: Worker) -> list[int]:
    """Return the process IDs of a Dask worker's remote agents and of their descendants."""
    found, asked = [], [worker.process.pid]
    while asked:
        pid, children = asked.pop(), []
        for each in Path(f"/proc/{pid}/task").glob("*/children"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # A thread has ended.
                children += map(int, each.read_text().split())
        found += children
        asked += children
    return found


LOCKED = "7A7A2F6C6F636B2F"
"""Where the keys begin that are locked."""
TOLD = ("ranges", "covered", "replicas", "skipped", "notes")


@pytest.mark.parametrize("name", some(soak=("inc12", "mid")))
def test_backups_match_those_of_a_local_run(
    cluster: DaskCluster,
    workers: Callable[..., list[Worker]],
    stores: list[Path],
    tmp_path: Path,
    name: str,
) -> None:
    workers(*(f"store-{store_id}=2" for store_id in (*STORE_IDS, FIRST_ID)))
    file = write_cluster_file(tmp_path / "cluster.toml", stores)
    repository = tmp_path / name
    done = back_up(cluster, file, repository, *window_options(window(name)))
    assert done.code == 0, done.stderr
    assert figures(done.document) == figures(window(name))
    local = bkctl(
        "backup",
        *(word for each in (2, 0, 1) for word in ("--db", stores[each])),
        "--region-map",
        "store",
        "--storage",
        tmp_path / f"{name}-local",
        "--json",
        "--progress",
        "none",
        *window_options(window(name)),
    )
    # Unlike a local run, Dask spreads the Regions over the stores with identical replicas.
    replicas = [each | {"store_id": ANY} for each in local.document["replicas"]]
    expected = local.document | {"replicas": replicas}
    for field in TOLD:
        assert done.document.get(field) == expected.get(field)
    verified = cluster.run("verify", "--storage", repository, "--level", "deep")
    assert verified.code == 0, verified.stderr
    assert cluster.private_folders == []


def test_locks_are_resolved_as_in_a_local_run(
    cluster: DaskCluster,
    workers: Callable[..., list[Worker]],
    stores: list[Path],
    tmp_path: Path,
) -> None:
    majority(workers)
    file = write_cluster_file(tmp_path / "cluster.toml", stores[:2])
    end_ts = truth("txn-three")["windows"][-1]["end_ts"] + (1 << 40)
    options = ("--end-ts", end_ts, "--start-key", LOCKED, "--resolve-locks")
    done = back_up(cluster, file, tmp_path / "repository", *options)
    assert done.code == 0, done.stderr
    local = bkctl(
        "backup",
        *(word for each in (1, 0) for word in ("--db", stores[each])),
        "--region-map",
        "store",
        "--storage",
        tmp_path / "local",
        "--json",
        "--progress",
        "none",
        *options,
    )
    assert figures(done.document) == figures(local.document)
    for field in TOLD:
        assert done.document.get(field) == local.document.get(field)
    ours, theirs = done.document["decided_locks"], local.document["decided_locks"]
    assert sorted(ours, key=str) == sorted(theirs, key=str)
    assert len(ours) > 1
    assert any(lock.get("presumed") for lock in ours)
    unresolved = back_up(cluster, file, tmp_path / "again", *options[:-1], "--no-resolve-locks")
    assert unresolved.code == 4, unresolved.stderr


def test_end_ts_before_the_gc_safe_point_is_rejected(
    cluster: DaskCluster, workers: Callable[..., list[Worker]], tmp_path: Path
) -> None:
    """As far as TiDB's own table in the store tells, as by a local run."""
    with TikvStore(tmp_path / "tikv1", store_id=STORE_IDS[0]) as store:
        tidb = MadeTidb(store, START_TS)
        before = tidb.mark()
        point = {1: b"tikv_gc_safe_point", 2: b"20260101-00:00:00 +0000", 3: None}
        tidb.put(row_key(20, number(9)), row_v1(point))
        store.set_regions([(1, b"", b"", 5)])
    workers(f"store-{STORE_IDS[0]}=2")
    file = write_cluster_file(tmp_path / "cluster.toml", [tmp_path / "tikv1"])
    done = back_up(cluster, file, tmp_path / "repository", "--end-ts", before)
    assert done.code == 2, done.stderr
    assert "versions that the backup needs. Specify a later --end-ts" in done.stderr
    assert not list(tmp_path.rglob("backupmeta"))


def begin_with_agents(
    cluster: DaskCluster, workers: Callable[..., list[Worker]], file: Path, repository: Path
) -> tuple[subprocess.Popen[str], list[int]]:
    """Start a throttled backup; return its process, and the process IDs of its remote agents."""
    own = majority(workers)
    began = begin_slowly(cluster, file, repository, *window_options(window("full2")))
    return began, [pid for worker in own for pid in agents_of(worker)]


def test_ctrl_c_stops_agents_and_does_not_publish(
    cluster: DaskCluster,
    workers: Callable[..., list[Worker]],
    stores: list[Path],
    tmp_path: Path,
) -> None:
    file = write_cluster_file(tmp_path / "cluster.toml", stores[:2])
    repository = tmp_path / "repository"
    began, agents = begin_with_agents(cluster, workers, file, repository)
    assert len(agents) > 2
    began.send_signal(signal.SIGINT)
    done = finished(began)
    assert done.code == 130, done.stderr
    assert cluster.private_folders == []
    assert all(map(is_gone, agents))
    assert not list(repository.rglob("backupmeta"))
    options = window_options(window("full2"))
    again = back_up(cluster, file, repository, "--resume", *options)
    assert figures(again.document) == figures(window("full2"))


def test_agents_exit_when_the_coordinator_is_killed(
    cluster: DaskCluster,
    workers: Callable[..., list[Worker]],
    stores: list[Path],
    tmp_path: Path,
) -> None:
    file = write_cluster_file(tmp_path / "cluster.toml", stores[:2])
    repository = tmp_path / "repository"
    began, agents = begin_with_agents(cluster, workers, file, repository)
    began.kill()
    began.wait()
    await_that(lambda: all(map(is_gone, agents)))
    await_that(lambda: cluster.private_folders == [])
    assert not list(repository.rglob("backupmeta"))


def test_directory_of_another_store_is_rejected(
    cluster: DaskCluster,
    workers: Callable[..., list[Worker]],
    stores: list[Path],
    tmp_path: Path,
) -> None:
    majority(workers)
    file = tmp_path / "cluster.toml"
    file.write_text(f'[stores]\n{SECOND_ID} = "{stores[0]}"\n')
    done = back_up(cluster, file, tmp_path / "repository")
    assert done.code == 2
    assert f"is store {FIRST_ID}; correct the path in the --cluster file" in done.stderr
    assert cluster.private_folders == []


def test_invalid_store_path_is_reported_with_its_host(
    cluster: DaskCluster, workers: Callable[..., list[Worker]], tmp_path: Path
) -> None:
    majority(workers)
    file = tmp_path / "cluster.toml"
    file.write_text(f'[stores]\n{SECOND_ID} = "{tmp_path / "none"}"\n')
    done = back_up(cluster, file, tmp_path / "repository")
    assert done.code == 2
    assert f"store {SECOND_ID} on " in done.stderr
    assert str(tmp_path / "none") in done.stderr
    assert len(done.stderr.splitlines()) == 1


# What has stopped is lost once it was silent for a time, so that test takes one.
@pytest.mark.parametrize("how", some("killed", soak=("stopped",)))
def test_another_worker_finishes_the_ranges_of_a_lost_one(
    cluster: DaskCluster,
    workers: Callable[..., list[Worker]],
    stores: list[Path],
    tmp_path: Path,
    how: str,
) -> None:
    file = write_cluster_file(tmp_path / "cluster.toml", stores[:2])
    repository = tmp_path / "repository"
    lost = majority(workers)[0]
    began = begin_slowly(cluster, file, repository, *window_options(window("full2")))
    agents = agents_of(lost)
    assert agents
    lost.process.send_signal(signal.SIGKILL if how == "killed" else signal.SIGSTOP)
    workers(f"store-{FIRST_ID}=2")
    done = finished(began)
    assert done.code == 0, done.stderr
    assert figures(done.report) == figures(window("full2"))
    with open_storage(parse_storage(str(repository))) as storage:
        folder = BackupDir(storage, done.report["name"])
        named = {file.name for file in folder.read_meta().files}
        there = {info.name.partition("/")[2] for info in folder.list_files()}
    assert {name for name in there if name.endswith(".sst")} == named or how == "stopped"
    end(lost.process)
    await_that(lambda: all(map(is_gone, agents)))
    await_that(lambda: cluster.private_folders == [])


def taken(
    cluster: DaskCluster, file: Path, repository: Path, listener: Quiet, grace: float
) -> Report:
    """Take a backup from this process, throttled so that a test can kill a worker during it."""
    stores = read_cluster(file)
    first, *others = (SourceOptions(store.path) for store in stores)
    asked = BackupRequest(
        source=first,
        others=tuple(others),
        load_regions=lambda source: load_region_map("store", source),
        selects_replicas=True,
        storage=parse_storage(str(repository)),
        scope=Scope(int(str(window("full2")["end_ts"]))),
        rate_limit=64 << 10,
    )
    with Scheduler(cluster.executor.replace("dask", "tcp")) as scheduler:
        return take_backup(asked, listener, executor=DaskExecutor(scheduler, stores, grace=grace))


def test_ranges_fail_when_their_store_has_no_worker_left(
    cluster: DaskCluster,
    workers: Callable[..., list[Worker]],
    stores: list[Path],
    tmp_path: Path,
) -> None:
    file = write_cluster_file(tmp_path / "cluster.toml", stores)
    lost, *_ = workers(*(f"store-{store_id}=2" for store_id in STORE_IDS))

    def lose(event: str) -> None:
        if event == "range_done":
            lost.process.kill()

    listener = Quiet(lose)
    report = taken(cluster, file, tmp_path / "repository", listener, grace=1)
    assert report.status == "partial"
    messages = {error.message for error in report.errors}
    assert len(messages) == 1
    (message,) = messages
    assert f"store {FIRST_ID}: the Dask worker that read it was lost" in message
    assert f"--resources store-{FIRST_ID}=2" in message
    assert {error.kind for error in report.errors} == {"other"}
    assert not list(tmp_path.rglob("backupmeta"))


def test_store_without_a_worker_is_reported(
    cluster: DaskCluster,
    workers: Callable[..., list[Worker]],
    stores: list[Path],
    tmp_path: Path,
) -> None:
    workers(f"store-{FIRST_ID}=2")
    file = write_cluster_file(tmp_path / "cluster.toml", stores[:2])
    message = f"store {SECOND_ID}: no Dask worker .* --resources store-{SECOND_ID}=2"
    with pytest.raises(UsageError, match=message):
        taken(cluster, file, tmp_path / "repository", Quiet(), grace=1)


def test_another_version_is_refused(
    cluster: DaskCluster,
    workers: Callable[..., list[Worker]],
    stores: list[Path],
    tmp_path: Path,
) -> None:
    (tmp_path / "sitecustomize.py").write_text("import bkctl; bkctl.__version__ = '0.0.9'")
    path = os.pathsep.join([str(tmp_path), str(Path(__file__).parents[3])])
    workers(f"store-{FIRST_ID}=2", PYTHONPATH=path)
    file = write_cluster_file(tmp_path / "cluster.toml", stores[:1])
    done = back_up(cluster, file, tmp_path / "repository")
    assert done.code == 2
    assert "runs bkctl 0.0.9" in done.stderr
    assert len(done.stderr.splitlines()) == 1


@pytest.mark.parametrize("bug", ["scanning", "opening"])
def test_a_bug_on_a_host_is_reported_with_its_traceback(
    cluster: DaskCluster,
    workers: Callable[..., list[Worker]],
    stores: list[Path],
    tmp_path: Path,
    bug: str,
) -> None:
    planted = plant(bug, tmp_path / "bug")["PYTHONPATH"]
    path = os.pathsep.join([planted, str(Path(__file__).parents[3])])
    workers(f"store-{FIRST_ID}=2", PYTHONPATH=path)
    file = write_cluster_file(tmp_path / "cluster.toml", stores[:1])
    done = back_up(cluster, file, tmp_path / "repository", "--allow-minority")
    *traceback, message = done.stderr.splitlines()
    assert done.code == 1
    assert f"store {FIRST_ID}" in message.partition("hit a bug in bkctl")[0]
    assert traceback[-1] == "bkctl: IndexError: planted"


def tls_settings(folder: Path) -> dict[str, str]:
    """Return environment variables that make all of Dask use one self-signed TLS certificate."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "dask")])
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=1))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    private = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    (folder / "key.pem").write_bytes(private)
    (folder / "cert.pem").write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    tls = "DASK_DISTRIBUTED__COMM__TLS__"
    settings = {f"{tls}CA_FILE": str(folder / "cert.pem")}
    for role in ("SCHEDULER", "WORKER", "CLIENT"):
        settings[f"{tls}{role}__CERT"] = str(folder / "cert.pem")
        settings[f"{tls}{role}__KEY"] = str(folder / "key.pem")
    return settings


def test_encryption_key_is_sent_over_tls_and_never_logged(tmp_path: Path) -> None:
    """That of the backup; the store's own is one of its machine, which the worker reads there."""
    (store,) = unpack("txn-encrypted", tmp_path)
    master_key = require_real("txn-encrypted") / "master.key"
    file = tmp_path / "cluster.toml"
    file.write_text(f'[[store]]\nid = 1\npath = "{store}"\nmaster-key = "{master_key}"\n')
    asked = next(w for w in truth("txn-encrypted")["windows"] if w["name"] == "full2")
    secret = "5ec2e7" * 5 + "00"
    crypter = ("--crypter.method", "aes128-ctr", "--crypter.key", secret)
    with dask_cluster(tmp_path / "dask", tls=tls_settings(tmp_path)) as cluster:
        cluster.start_worker("w1", "store-1=2")
        options = (*window_options(asked), *crypter)
        # Dask reads its settings when it is loaded.
        done = finished(begin(cluster, file, tmp_path / "repository", *options))
        assert done.code == 0, done.stderr
        assert figures(done.report) == figures(asked)
        verified = bkctl(
            "verify", "--storage", tmp_path / "repository", "--level", "deep", *crypter
        )
        assert verified.code == 0, verified.stderr
        logs = [path.read_text() for path in cluster.folder.glob("*.log")]
    assert len(logs) == 2
    for text in (*logs, done.stdout, done.stderr):
        assert secret not in text.lower()
        assert bytes.fromhex(secret).decode("latin-1") not in text


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (("--executor", "dask://nobody"), "is neither local nor dask://HOST:PORT"),
        (("--executor", "dask://h:1"), "--cluster is missing"),
        (("--cluster", "{file}"), "--cluster requires --executor dask://"),
        (
            ("--executor", "dask://h:1", "--cluster", "{file}", "--db", "x"),
            "--db cannot be used with",
        ),
        (("--executor", "dask://h:1", "--cluster", "{file}", "--jobs", 2), "--jobs cannot be used"),
        (
            (
                *("--executor", "dask://h:1", "--cluster", "{file}"),
                *("--crypter.method", "aes128-ctr", "--crypter.key", "00" * 16),
            ),
            "would be sent to the Dask workers unencrypted",
        ),
        (
            (
                *("--executor", "dask://h:1", "--cluster", "{file}"),
                *("--storage", "s3://bucket/p?access-key=a&secret-access-key=hidden"),
            ),
            "would be sent to the Dask workers unencrypted",
        ),
    ],
)
def test_invalid_options_are_rejected(
    tmp_path: Path, options: tuple[object, ...], text: str
) -> None:
    file = tmp_path / "cluster.toml"
    file.write_text('[stores]\n1 = "/data"\n')
    given = [str(option).format(file=file) for option in options]
    done = bkctl(
        "backup",
        "--region-map",
        "store",
        "--storage",
        tmp_path / "r",
        *given,
    )
    assert done.code == 2
    assert text in done.stderr
    assert "hidden" not in done.stderr


def test_missing_dask_error_shows_the_install_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "distributed", None)
    file = tmp_path / "cluster.toml"
    file.write_text('[stores]\n1 = "/data"\n')
    done = bkctl(
        "backup",
        "--region-map",
        "store",
        "--storage",
        tmp_path / "r",
        "--executor",
        "dask://127.0.0.1:1",
        "--cluster",
        file,
    )
    assert done.code == 2
    assert "-m pip install 'distributed>=" in done.stderr


def test_unreachable_scheduler_is_reported_in_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import socket

    monkeypatch.setattr("bkctl.remote.dask.scheduler._CONNECT_SECONDS", 0.2)
    file = tmp_path / "cluster.toml"
    file.write_text('[stores]\n1 = "/data"\n')
    for says in (b"", b"\xff" * 4096, b"HTTP/1.1 400 Bad Request\r\n\r\n"):
        with socket.create_server(("127.0.0.1", 0)) as server:
            port = server.getsockname()[1]
            accepted: list[socket.socket] = []

            def answer(
                server: socket.socket = server,
                accepted: list[socket.socket] = accepted,
                says: bytes = says,
            ) -> None:
                accepted.append(server.accept()[0])
                accepted[-1].sendall(says)

            thread = threading.Thread(target=answer, daemon=True)
            thread.start()
            done = bkctl(
                "backup",
                "--region-map",
                "store",
                "--storage",
                tmp_path / "r",
                "--executor",
                f"dask://127.0.0.1:{port}",
                "--cluster",
                file,
            )
            thread.join()
            for each in accepted:
                each.close()
        assert done.code == 2
        assert f"Dask scheduler tcp://127.0.0.1:{port}: cannot connect" in done.stderr
        assert len(done.stderr.splitlines()) == 1


@pytest.mark.skipif(not IS_SOAK, reason="only for make soak")
def test_corrupt_stores_are_repaired_from_each_other(
    cluster: DaskCluster, workers: Callable[..., list[Worker]], stores: list[Path], tmp_path: Path
) -> None:
    workers(*(f"store-{store_id}=1" for store_id in STORE_IDS))
    copies = [shutil.copytree(store, tmp_path / store.name) for store in stores]
    for path in (path for store in copies[:2] for path in (store / "db").glob("*.sst")):
        if len(data := bytearray(path.read_bytes())) > 20_000:
            data[len(data) // 3] ^= 1
            path.write_bytes(data)
    file, wanted = (
        write_cluster_file(tmp_path / "cluster.toml", copies),
        truth("txn-three")["windows"][0],
    )
    done = back_up(cluster, file, tmp_path / "repository", *window_options(wanted))
    assert done.code == 0, done.stderr
    assert figures(done.document) == figures(wanted)
    assert done.document["repairs"]
