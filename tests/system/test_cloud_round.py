"""Tests the full backup cycle against GCS, S3 and Azure test servers, with and without faults.

The cycle is backup, list, show, verify, incremental backup and restore. The restored data must have
the expected checksums.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.storage.url import open_storage, parse_storage
from tests.conftest import SampleStore
from tests.storage.clouds import Endpoints, url_of
from tests.storage.gcs_sessions import GcsSessions
from tests.storage.servers import (
    Fault,
    FaultProxy,
    Plan,
    Request,
    first,
    one_in,
)
from tests.support.console import Outcome, bkctl
from tests.support.fast_retries import hurrying
from tests.support.generated_stores import generated_stores
from tests.support.oracles import OracleLine, read_oracle
from tests.support.soak import rounds, some

pytestmark = [pytest.mark.thorough, pytest.mark.xdist_group("object-stores")]

FAULTS = (
    Fault.STATUS_503,
    Fault.STATUS_429,
    Fault.CUT_REQUEST,
    Fault.CUT_ANSWER,
    Fault.LOST_ANSWER,
)
_TRIES = 4


@dataclass
class Round:
    """Backs up to `url` and reads the backups back; `plain_url` bypasses the fault proxy."""

    store: Path
    url: str
    plain_url: str
    folder: Path
    outcomes: Counter[str] = field(default_factory=Counter)

    def run(self) -> None:
        lines = read_oracle(self.store.parent / f"{self.store.name}.oracle")
        base, end = lines[2], lines[3]
        incr = next(line for line in lines if line.kind == "inc" and line.start_ts == base.end_ts)
        self.backup("full", base)
        self.backup("incr", incr)
        listed = self.command("list", "--json").document
        assert [backup["name"] for backup in listed["backups"]] == ["full", "incr"]
        shown = self.command("show", "incr", "--json").document
        assert shown["total_kvs"] == incr.kvs
        verified = self.command("verify", "--all", "--level", "deep", "--json", *QUIET).document
        assert [found["status"] for found in verified] == ["ok", "ok"]
        target = self.folder / "restored"
        self.command("restore", "latest", "--to", target, "--json", *QUIET)
        again = bkctl(
            "backup",
            "--db",
            target,
            "--region-map",
            "none",
            "--end-ts",
            end.end_ts,
            "--storage",
            self.folder / "again",
            "--json",
            *QUIET,
        ).document
        assert (again["total_kvs"], again["total_bytes"]) == (end.kvs, end.bytes)
        assert int(again["crc64xor"], 16) == end.crc64xor

    def backup(self, name: str, line: OracleLine) -> None:
        """Retry a backup until it succeeds, and compare its totals with `line`.

        Assert that no failed attempt publishes the backup.
        """
        for number in range(_TRIES):
            resume = ["--resume"] if number and self.is_claimed(name) else []
            outcome = bkctl(
                "backup",
                "--db",
                self.store,
                "--region-map",
                f"{self.store}.regions.json",
                "--storage",
                self.url,
                "--name",
                name,
                "--json",
                "--jobs",
                2,
                *QUIET,
                *resume,
                "--start-ts",
                line.start_ts,
                "--end-ts",
                line.end_ts,
            )
            if outcome.code == 0:
                break
            self.assert_clear(outcome)
            assert not self.is_published(name)
        self.outcomes["done"] += 1
        assert outcome.code == 0, outcome.stderr
        report = outcome.document
        assert (report["total_kvs"], report["total_bytes"]) == (line.kvs, line.bytes)
        assert int(report["crc64xor"], 16) == line.crc64xor

    def command(self, name: str, *args: object) -> Outcome:
        """Retry a read-only command until it succeeds; each failure must have a clear error."""
        for _ in range(_TRIES):
            outcome = bkctl(name, *args, "--storage", self.url)
            if outcome.code == 0:
                self.outcomes["done"] += 1
                return outcome
            self.assert_clear(outcome)
        pytest.fail(outcome.stderr)

    def assert_clear(self, outcome: Outcome) -> None:
        self.outcomes["failed clearly"] += 1
        assert outcome.code in (1, 3), outcome.stderr
        assert "Traceback" not in outcome.stderr
        assert "bucket" in outcome.stderr

    def is_published(self, name: str) -> bool:
        with open_storage(parse_storage(self.plain_url)) as storage:
            return BackupDir(storage, name).is_complete()

    def is_claimed(self, name: str) -> bool:
        with open_storage(parse_storage(self.plain_url)) as storage:
            return BackupDir(storage, name).read_claim() is not None


QUIET = ("--progress", "none")


@pytest.mark.parametrize("kind", ["gcs", "s3"])
def test_reading_one_key_takes_few_requests(
    kind: str, endpoints: dict[str, str], sample_store: SampleStore, tmp_path: Path
) -> None:
    with FaultProxy(endpoints[kind]).running() as proxy:
        url = url_of(kind, proxy.endpoint, tmp_path.name)
        options = ("--region-map", sample_store.region_map, "--storage", url, *QUIET)
        assert bkctl("backup", "--db", sample_store.path, *options, "--name", "b").code == 0
        found = bkctl("scan", "--limit", 0, "--storage", url, "--json").document["pairs"]
        longest = max(found, key=lambda pair: len(pair["value"]))
        assert len(longest["value"]) > 2 * 255
        alone = url_of(kind, proxy.endpoint, f"{tmp_path.name}/b")
        # Findings are stored outside of a backup's directory, so looking for them is one listing.
        for arguments, most in ((("b", "--storage", url), 5 + 1), (("--storage", alone), 6 + 1)):
            proxy.requests.clear()
            answer = bkctl("get", longest["key"], *arguments, "--json")
            assert answer.document["value"] == longest["value"]
            assert proxy.requests.total() <= most


@pytest.mark.parametrize(
    ("kind", "name"),
    some(
        ("gcs", "mvcc-short"),
        ("azblob", "mvcc-short"),
        # S3 has its round below, with long values and through faults.
        soak=(
            *(("gcs", "mvcc-long"), ("azblob", "mvcc-long")),
            *(("s3", "mvcc-short"), ("s3", "mvcc-long")),
        ),
    ),
)
def test_the_backup_and_restore_cycle_is_exact(
    kind: str, name: str, endpoints: Endpoints, tmp_path: Path
) -> None:
    store = generated_stores() / name
    url = url_of(kind, endpoints[kind], tmp_path.name)
    Round(store, url, url, tmp_path).run()


def all_of(*plans: Plan) -> Plan:
    def plan(request: Request) -> Fault | None:
        return next((fault for each in plans if (fault := each(request))), None)

    return plan


def faulty_round(kind: str, endpoint: str, seed: int, folder: Path) -> tuple[FaultProxy, Round]:
    """Run a `Round` through a fault proxy, and return both.

    The proxy fails one request in ten, stalls twice, and corrupts one upload and one download.
    """
    sessions = GcsSessions() if kind == "gcs" else None
    proxy = FaultProxy(endpoint, sessions=sessions, checks=True, stall_seconds=rounds(1, soak=5))
    store = generated_stores() / "mvcc-long"
    plain = url_of(kind, endpoint, folder.name)
    with proxy.running(), hurrying():
        proxy.plan = all_of(
            first(Fault.DAMAGED_REQUEST, 1, lambda request: request.data_at is not None),
            first(Fault.DAMAGED_ANSWER, 1, is_content),
            first(Fault.STALL, 1, lambda request: request.method in ("PUT", "POST")),
            first(Fault.STALL, 1, lambda request: request.method == "GET"),
            one_in(10, seed, FAULTS),
        )
        made = Round(store, url_of(kind, proxy.endpoint, folder.name), plain, folder)
        made.run()
    return proxy, made


def is_content(request: Request) -> bool:
    """Whether a request reads an SST file."""
    return request.method == "GET" and ".sst" in request.target and "range" in request.headers


@pytest.mark.parametrize("kind", some("s3", soak=("gcs", "azblob")))
def test_the_backup_and_restore_cycle_is_exact_despite_faults(
    kind: str, endpoints: Endpoints, tmp_path: Path
) -> None:
    proxy, made = faulty_round(kind, endpoints[kind], 7, tmp_path)
    assert sum(proxy.faults.values()) > 10
    assert proxy.faults[Fault.STALL] == 2
    assert proxy.faults[Fault.DAMAGED_REQUEST] == 1
    assert made.outcomes["done"] == 6
