"""Undo the bad transactions of a history as a user does, and judge the result."""

from __future__ import annotations

import shutil
import subprocess
from collections import Counter
from dataclasses import dataclass
from itertools import compress, pairwise

import pytest

from tests.integration.identity.model import Model, Place, State, twins
from tests.integration.identity.shapes import SERVER_ZONE
from tests.integration.identity.stage import History, Stage
from tests.integration.identity.stories import Selection, Way
from tests.support.console import bkctl

EXACT = "exit 0, exact"
LISTED = "exit 8, only listed rows differ"
INVISIBLE = "not run: a bad transaction only exchanged equal rows"
_LEFT_ALONE = 8


@dataclass(frozen=True)
class Trial:
    """Runs `bkctl undo` with the options `source`, and checks the results.

    `knows_old_rows` is whether that source has the before image of every changed row.
    """

    stage: Stage
    tidb: str
    source: tuple[object, ...]
    knows_old_rows: bool = True

    def judge(self, history: History, rows: Counter[str]) -> str:
        """Undo a history and assert that the result is correct; add statistics to `rows`.

        Return the name of the outcome.
        """
        story = history.story
        if any(new.is_bad and new.state == old.state for old, new in pairwise(history.commits)):
            return INVISIBLE
        reports = [self._undo(history, each) for each in _selections(history)]
        reports = [each for each in reports if each]
        self.stage.check(story.shape)
        found = self.stage.read(story.shape)
        listed = self._listed(history, reports, found)
        if self.knows_old_rows and not story.has_later_writes and story.shape.zone == SERVER_ZONE:
            # The lock of a foreign key check on a parent that may have moved outlasts its undo.
            is_locked = len(story.shape.tables) > 1 and any(
                "was locked" in each["reason"] for one in reports for each in one
            )
            is_excused = is_locked and story.selection is Selection.REVERSE
            assert is_excused or not reports, (
                f"an accident without later writes was left alone: {reports}"
            )
        model = Model(history.commits)
        if model.allows(found, listed):
            free, left = model.count_free(found)
            rows.update(free=free, left=left)
            later = "later writes" if story.has_later_writes else "no later writes"
            return f"{LISTED if reports else EXACT} ({later})"
        for difference, twin in twins(history.commits):
            if Model(twin).allows(found, listed):
                return f"right only for a history with the same states: {difference}"
        raise AssertionError(
            f"wrong rows with exit code {_LEFT_ALONE if reports else 0}\n"
            f"before: {_show(history.commits[-1].state)}\n"
            f"after:  {_show(found)}\n"
            f"model:  {[(name, _values(row)) for name, row in model.answer()]}\n"
            f"listed: {[(each.get('row'), each['reason']) for one in reports for each in one]}"
        )

    def _undo(self, history: History, selection: list[object]) -> list[dict]:
        """Run one undo, and return the rows and tables that it says it left alone."""
        story = history.story
        words = ["undo", *self.source, *selection]
        for table in story.shape.tables:
            words += ["--filter", f"{self.stage.database}.{table.name}"]
        if story.way is Way.APPLY:
            done = listing = bkctl(*words, "--tidb", self.tidb, "--apply", "--json")
        else:
            # Only TiDB can tell the time zone of generated values.
            if any("ts" in table.columns for table in story.shape.tables):
                words += ["--tidb", self.tidb]
            done = bkctl(*words)
            listing = bkctl(*words, "--json") if done.code == _LEFT_ALONE else None
        assert done.code in (0, _LEFT_ALONE), f"exit code {done.code}: {done.stderr}{done.stdout}"
        if story.way is not Way.APPLY:
            self._run_file(done.stdout, story.way)
        left = listing.document["conflicts"] + listing.document["left_out"] if listing else []
        assert bool(left) == bool(done.code), f"exit code {done.code} with the list {left}"
        return left

    def _run_file(self, text: str, way: Way) -> None:
        client = shutil.which("mysql") or pytest.skip("needs the mysql client")
        host, port = self.tidb.split(":")
        command = [client, "--no-defaults", f"-h{host}", f"-P{port}", "-uroot"]
        command += ["--force"] * (way is Way.FORCED_FILE)
        done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=600)
        has_failed = done.returncode or "ERROR" in done.stderr
        assert not has_failed, f"the printed file failed: {done.stderr}\n{text}"

    def _listed(self, history: History, reports: list[list[dict]], found: State) -> set[Place]:
        states = [*(each.state for each in history.commits), found]
        listed = set()
        for table in history.story.shape.tables:
            conditions = [
                each.get("row", "TRUE")
                for report in reports
                for each in report
                if each["table"] == f"{self.stage.database}.{table.name}"
            ]
            if conditions:
                listed |= self.stage.select(table, conditions, states)
        return listed


def _selections(history: History) -> list[list[object]]:
    if history.story.selection is Selection.RANGE:
        return [["--start-ts", history.bad[0][0], "--end-ts", history.bad[-1][1]]]
    # A swap of the keys of equal rows changes nothing, so `bkctl changes` has no ID for it.
    shows = [old.state != new.state for old, new in pairwise(history.commits) if new.is_bad]
    ids = [["--txn", id] for id, _ in compress(history.bad, shows)]
    if history.story.selection is Selection.REVERSE or not ids:
        return ids[::-1]
    return [[word for each in ids for word in each]]


def _show(state: State) -> list[object]:
    return [(f"{table.name}#{handle}", _values(row)) for (table, handle), row in state.items()]


def _values(row: dict | str) -> object:
    return row if isinstance(row, str) else tuple(row.values())
