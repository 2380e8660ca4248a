"""Undo histories from a log backup, which lacks the rows that were ingested."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from enum import Enum
from pathlib import Path

from tests.integration.cluster import Cluster
from tests.integration.identity.shapes import shapes_for
from tests.integration.identity.stage import History, Stage
from tests.integration.identity.stories import Selection, Story, Way, make_up
from tests.integration.identity.trial import Trial
from tests.integration.tools import br, run_bkctl


class Origin(Enum):
    """The way in which the initial rows are loaded into their tables."""

    WRITTEN = "INSERT"
    IMPORTED = "IMPORT INTO FROM SELECT"
    RESTORED = "bkctl restore --tidb"


def play_logged(
    cluster: Cluster, stage: Stage, log: Path, origin: Origin, first_seed: int
) -> Iterator[tuple[Trial, History]]:
    """Run a random history for each table shape, and yield them once the log backup has them."""
    stories = [make_up(first_seed + n, shape) for n, shape in enumerate(shapes_for(cluster))]
    with tempfile.TemporaryDirectory(dir=cluster.home) as base:
        _prepare(cluster, stage, stories, origin, base)
        histories = [stage.play(story) for story in stories]
        end = stage.sql.tso()
        cluster.wait_for("the log's checkpoint", lambda: _checkpoint(log) > end)
        for history in histories:
            story, source = history.story, ("--storage", base, "--log", log)
            # Only the cluster shows an earlier undo at once.
            if story.way is Way.APPLY or story.selection is Selection.REVERSE or story.seed % 2:
                source += ("--pd", cluster.pd)
            yield Trial(stage, cluster.tidb, source, origin is Origin.WRITTEN), history


def _prepare(
    cluster: Cluster, stage: Stage, stories: list[Story], origin: Origin, base: str
) -> None:
    for story in stories:
        stage.create(story.shape)
        if origin is not Origin.IMPORTED:
            stage.fill(story)
    br(cluster, "backup", "db", "--db", stage.database, "-s", base, "--checksum=false")
    if origin is Origin.IMPORTED:
        for story in stories:
            stage.ingest(story)
    elif origin is Origin.RESTORED:
        for story in stories:
            stage.drop(story.shape)
        target = "--pd", cluster.pd, "--tidb", cluster.tidb
        run_bkctl("restore", "--storage", base, *target, "--filter", f"{stage.database}.*")


def _checkpoint(log: Path) -> int:
    files = log.glob("v1/global_checkpoint/*.ts")
    return max((int.from_bytes(file.read_bytes(), "little") for file in files), default=0)
