"""Play one seed: write its history, run its commands, and compare their results with the model.

`tests.system.uneven` starts this module in a process of its own, which has the seed's batch sizes.
Each command is forked from that process, so it must stay without threads.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from random import Random
from typing import Any

from tests.store.at_rest import EncryptedStore
from tests.system.rescue import forks
from tests.system.uneven import outputs
from tests.system.uneven.model import DATABASE, FIRST_TS, Model, Version
from tests.system.uneven.plan import Plan, plan_of
from tests.system.uneven.store import SHORT_VALUE_MAX, Store
from tests.system.uneven.workloads import WORKLOADS, Application, one_transaction

_NIGHTS = 3
_LOCKED_KEY = b"y"
"""After all other keys, and in a Region of its own."""


class Trial:
    """One seed's store and repository in `folder`. A wrong result raises AssertionError."""

    def __init__(self, plan: Plan, folder: Path, tikvgen: Path, sstsum: Path) -> None:
        self._plan, self._folder, self._sstsum = plan, folder, sstsum
        self._rng = Random(f"trial {plan.seed}")
        self._model = Model()
        self._application = Application(self._model, Random(f"data {plan.seed}"))
        self._store = Store(tikvgen, folder, plan)
        self._stored = self._commands = 0
        self._safe_point = FIRST_TS
        self._ends: list[int] = []
        self._locked: set[bytes] = set()
        self._reading: list[object] = ["--priority", "normal"]
        if self._store.encryption:
            self._reading += ["--master-key", self._store.encryption.key_file]
        self._scale = 0.08 if plan.has_small_batches else 1
        self._secret = bytes(range(32)) if plan.encrypts_backups else b""
        self._repository: list[object] = ["--storage", "repo"]
        if self._secret:
            EncryptedStore.write_key_file(folder / "backup.key", self._secret)
            self._repository += ["--crypter.method", "aes256-ctr"]
            self._repository += ["--crypter.key-file", "backup.key"]
        elif self._store.encryption:
            self._repository += ["--crypter.method", "plaintext"]

    def play(self) -> None:
        self._store.split([_LOCKED_KEY])
        # Every seed has an empty table, and a row that can be lost in each way.
        self._model.table("unused")
        self._model.set_row(self._model.table("links", is_indexed=True), -1, ("f" * 300,))
        self._model.commit()
        for night in range(_NIGHTS):
            self._night(night)
        for check in self._plan.checks:
            getattr(self, f"_{check}")()
        if {"verify", "doctor"} & set(self._plan.checks):
            self._plant_loss()
        self._store.close()

    def _night(self, night: int) -> None:
        plan, rng, store = self._plan, self._rng, self._store
        is_busy = night == plan.busy_night
        if night and rng.random() < 0.2:
            store.restart()
        for name in WORKLOADS:
            if rng.random() < 0.25 or (name == plan.workload and not is_busy):
                WORKLOADS[name](self._application, 0.005)
        self._store_versions(0 if is_busy else rng.choice([0, 1]))
        if is_busy and not plan.resumes:
            self._busy_hours()
        if night and rng.random() < 0.4:
            safe_point = rng.choice([self._ends[-1], rng.randint(self._ends[-1], self._model.ts)])
            garbage = set(self._model.garbage(safe_point))
            store.remove(sorted(garbage - set(self._model.garbage(self._safe_point))))
            self._safe_point = safe_point
            self._store_versions(rng.choice([0, 1]))
        if plan.leaves_locks and night == _NIGHTS - 1:
            self._leave_locks()
        self._model.commit()
        end_ts = self._model.commit()
        words = ["backup", "--db", "store", *self._reading, *self._repository]
        words += ["--name", f"night{night}", "--end-ts", end_ts, "--jobs", rng.choice([1, 1, 2])]
        words += ["--gc-safe-point", self._safe_point, *(["--incremental"] if night else [])]
        words += ["--compression", rng.choice(["zstd", "zstd", "lz4"])]
        if is_busy and plan.resumes:
            store.prewrite([Version(_LOCKED_KEY, b"D", end_ts - 1, 0)], _LOCKED_KEY)
            store.publish()
            self._run(*words, "--no-resolve-locks", exits=4)
            store.unlock(_LOCKED_KEY)
            self._busy_hours()
            words.append("--resume")
        elif rng.random() < 0.6:  # The store is ahead of the backup's timestamp.
            WORKLOADS[plan.workload](self._application, 0.005)
            self._store_versions(rng.choice([0, 0, 0, 1]))
        store.publish()
        self._run(*words)
        self._ends.append(end_ts)
        self._judge_backup(f"night{night}")

    def _busy_hours(self) -> None:
        WORKLOADS[self._plan.workload](self._application, self._scale)
        self._store_versions(self._plan.flushes)

    def _leave_locks(self) -> None:
        one_transaction(self._model, self._rng, self._scale)
        new, self._stored = self._model.versions[self._stored :], len(self._model.versions)
        primary, *secondaries = (each for each in new if each.row)
        self._store.add([*(each for each in new if not each.row), primary])
        self._store.prewrite(secondaries, primary.key)
        self._locked = {each.key for each in (primary, *secondaries)}
        self._store_versions(self._rng.choice([0, 1]))

    def _store_versions(self, flushes: int) -> None:
        """Write the model's new versions, and perhaps split and compact."""
        rng, store = self._rng, self._store
        new, self._stored = self._model.versions[self._stored :], len(self._model.versions)
        if new and rng.random() < 0.3:
            store.split([each.key for each in rng.choices(new, k=rng.choice([1, 1, 5]))])
        parts = max(1, flushes)
        for n in range(parts):
            store.add(new[n * len(new) // parts : (n + 1) * len(new) // parts])
            if flushes:
                store.flush()
        if rng.random() < 0.25:
            store.compact(rng.choice([5, 6]), rng.choice([64 << 10, 8 << 20]))

    def _judge_backup(self, name: str) -> None:
        backup = self._folder / "repo" / name
        pairs = [(key, each.value) for key, each in self._model.visible(self._ends[-1]).items()]
        secret = self._secret
        self._apart(lambda: _assert_same(name, outputs.chain_pairs(backup, secret).items(), pairs))
        if secret:
            return  # sstsum does not decrypt.
        report = json.loads((backup / "report.json").read_text())
        told = [report["total_kvs"], report["total_bytes"], int(report["crc64xor"], 16)]
        totals = outputs.file_totals(self._sstsum, backup)
        assert told == totals, f"{name} reports the totals {told}, but its files have {totals}"

    def _merge(self) -> None:
        self._run("merge", *self._repository, "--name", "merged")
        self._judge_backup("merged")

    def _verify(self) -> None:
        self._run("verify", *self._repository, "--level", "rows")
        self._compare(exits=0)

    def _compare(self, exits: int) -> None:
        store = ["--against", "store", *self._reading, "--gc-safe-point", self._safe_point]
        self._run("verify", f"night{_NIGHTS - 1}", *self._repository, *store, exits=exits)

    def _export(self) -> None:
        for source in (self._repository, ["--db", "store", *self._reading]):
            times = [ts for ts in self._ends if "repo" in source or ts >= self._safe_point]
            at, kind = self._rng.choice(times[-2:]), self._rng.choice(["csv", "sql", "parquet"])
            to = self._folder / f"export-{source[1]}"
            self._run("export", *source, "--at", at, "--format", kind, "--to", to)
            self._apart(lambda to=to, at=at, kind=kind: self._judge_export(to, at, kind))

    def _judge_export(self, folder: Path, ts: int, kind: str) -> None:
        found = [
            (name, row)
            for name in self._model.tables
            for row in outputs.exported_rows(folder, f"{DATABASE}.{name}", kind)
        ]
        visible = self._model.visible(ts)
        rows = (each.row for each in visible.values() if each.row)
        wanted = [(table.name, (str(handle), *after)) for table, handle, _, after in rows]
        _assert_same(folder.name, found, wanted)
        pairs = (row[:2] for row in outputs.exported_rows(folder, "tikv.pairs", kind))
        others = [
            (key.hex().upper(), each.value.decode()) for key, each in visible.items() if key >= b"x"
        ]
        _assert_same(f"{folder.name}, outside tables", pairs, others)

    def _changes(self) -> None:
        model, end_ts = self._model, self._ends[-1]
        start_ts = self._rng.choice([ts for ts in (FIRST_TS, *self._ends[:-1]) if ts < end_ts][:2])
        start_ts = max(start_ts, self._safe_point)
        source = ["--db", "store", *self._reading, "--gc-safe-point", self._safe_point]
        times = ["--start-ts", start_ts, "--end-ts", end_ts]
        found = outputs.changed_rows(self._run("changes", *source, *times, "--format", "jsonl"))
        wanted = [_change(each) for each in model.commits(start_ts, end_ts) if each.row]
        _assert_same("the changes in the store", found, wanted)

        times = ["--start-ts", self._ends[0], "--end-ts", end_ts]
        lines = self._run("changes", *self._repository, *times, "--format", "jsonl")
        rows = {}
        for table, _, _, _, before, after in outputs.changed_rows(lines):
            rows.setdefault((table, (before or after)[0]), [before, after])[1] = after
        wanted_rows = {}
        for each in model.commits(self._ends[0], end_ts):
            if each.row:
                table, _, _, _, before, after = _change(each)
                wanted_rows.setdefault((table, (before or after)[0]), [before, after])[1] = after
        found, wanted = (
            [(key, *pair) for key, pair in net.items() if pair[0] != pair[1]]
            for net in (rows, wanted_rows)
        )
        _assert_same("the changes in the repository", found, wanted)

    def _doctor(self) -> None:
        visible = self._model.visible(self._model.ts)
        report = self._run("doctor", "--db", "store", *self._reading)
        rows = sum(key.startswith(b"t") and key[9:11] == b"_r" for key in visible)
        for figure in f"checked {rows:,} rows", f"saves {len(visible):,} keys":
            assert figure in report, f"the doctor does not say that it {figure}: {report!r}"

    def _plant_loss(self) -> None:
        """Remove a row, an index entry or a long value, which the doctor and verify must notice."""
        model, rng, store = self._model, self._rng, self._store
        visible, saved = model.visible(model.ts), model.visible(self._ends[-1])
        rows = [each for key, each in saved.items() if each.row and visible.get(key) is each]
        rows = [each for each in rows if each.key not in self._locked]
        loss = rng.choice(["row", "entry", "value"])
        if loss == "value":
            lost = rng.choice([each for each in rows if len(each.value) > SHORT_VALUE_MAX])
            store.remove([lost], only_values=True)
        else:
            lost = rng.choice([each for each in rows if each.row[0].is_indexed])
            table, handle, _, row = lost.row
            key = lost.key if loss == "row" else table.index_key(handle, row)
            store.remove(each for each in model.versions if each.key == key)
        self._store_versions(1)
        store.publish()
        if "verify" in self._plan.checks:
            self._compare(exits=1 if loss == "value" else 5)  # A corrupt store proves nothing.
        if "doctor" in self._plan.checks:
            report = self._run("doctor", "--db", "store", *self._reading, exits=5)
            for words in lost.row[0].name, f"saves {len(visible) - 1:,} keys":
                assert words in report, f"a {loss} is lost, but {words!r} is not in {report!r}"

    def _run(self, *words: object, exits: int = 0) -> str:
        """Run bkctl, check its exit code, and return its output."""
        self._commands += 1
        arguments = [str(word) for word in words]
        outcome = forks.run_bkctl(arguments, self._folder, f"{self._commands}-{words[0]}")
        is_right = outcome.exit == exits and not outcome.has_crashed
        assert is_right, (
            f"`bkctl {' '.join(arguments)}` exited with {outcome.exit} instead of {exits}: "
            f"{outcome.last_words or outcome.stdout[-300:]!r}"
        )
        return outcome.stdout

    def _apart(self, judge: Callable[[], None]) -> None:
        """Run a judge that starts threads."""
        outcome = forks.run_captured(judge, self._folder, f"{self._commands}-judge")
        assert outcome.exit == 0, outcome.last_words


def _change(version: Version) -> tuple[Any, ...]:
    table, handle, *rows = version.row
    before, after = (row and (str(handle), *row) for row in rows)
    operation = "insert" if before is None else "delete" if after is None else "update"
    times = version.start_ts, version.commit_ts
    return f"{DATABASE}.{table.name}", operation, *times, before, after


def _assert_same(what: str, found: Iterable[Any], wanted: Iterable[Any]) -> None:
    has, needs = Counter(found), Counter(wanted)
    missing, extra = list(needs - has), list(has - needs)
    assert not missing + extra, (
        f"{what}: {len(missing)} missing, such as {missing[:1]!r:.200}; "
        f"{len(extra)} unexpected, such as {extra[:1]!r:.200}"
    )


if __name__ == "__main__":
    seed, *paths = sys.argv[1:]
    os.environ["TMPDIR"] = tempfile.tempdir = paths[0]
    forks.preload()
    Trial(plan_of(int(seed)), *map(Path, paths)).play()
