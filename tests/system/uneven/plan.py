"""What a seed stresses: its data, its kind of store, and its commands."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from tests.system.uneven.workloads import WORKLOADS

CHECKS = ("merge", "verify", "export", "changes", "doctor")


@dataclass(frozen=True)
class Plan:
    """Three nights with a backup each, and then `checks`.

    - `workload` writes most of the data, in the night `busy_night`, with `flushes` flushes.
    - `min_blob_size` is Titan's setting, or 0 without Titan.
    - With `resumes`, the busy night's backup fails on a lock before the workload, and is resumed
      after it.
    - With `has_raft_log`, the newest writes are only in the Raft log, instead of in the WAL.
    - With `leaves_locks`, a large transaction's client dies after committing its primary key.
    """

    seed: int
    workload: str
    has_small_batches: bool
    min_blob_size: int
    is_encrypted: bool
    busy_night: int
    flushes: int
    resumes: bool
    checks: tuple[str, ...]
    has_raft_log: bool
    leaves_locks: bool
    encrypts_backups: bool

    def __str__(self) -> str:
        words = [
            self.workload,
            "small-batches" * self.has_small_batches,
            f"titan={self.min_blob_size}" * bool(self.min_blob_size),
            "encrypted" * self.is_encrypted,
            f"night={self.busy_night} flushes={self.flushes}",
            "resume" * self.resumes,
            "raft-log" * self.has_raft_log,
            "locks" * self.leaves_locks,
            "crypter" * self.encrypts_backups,
            *self.checks,
        ]
        return " ".join(filter(None, words))


def plan_of(seed: int) -> Plan:
    """Return a seed's plan. Any 18 seeds in a row have each workload with both sizes."""
    rng = Random(f"plan {seed}")
    return Plan(
        seed,
        workload=list(WORKLOADS)[seed // 2 % len(WORKLOADS)],
        has_small_batches=seed % 2 == 1,
        min_blob_size=rng.choice([0, 0, 1 << 10, 32 << 10, 32 << 10]),
        is_encrypted=rng.random() < 0.35,
        busy_night=rng.choice([0, 0, 1, 2]),
        flushes=rng.choice([0, 1, 1, 3, 20]),
        resumes=rng.random() < 0.35,
        checks=tuple(sorted(rng.sample(CHECKS, 2), key=CHECKS.index)),
        has_raft_log=rng.random() < 0.4,
        leaves_locks=rng.random() < 0.3,
        encrypts_backups=rng.random() < 0.25,
    )
