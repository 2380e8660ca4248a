"""After an undo with exit code 0, the tables equal the model. With 8, only listed rows differ.

Run pytest with `-s` to see how often each outcome occurred.
"""

from collections import Counter
from collections.abc import Iterable

import pytest

from tests.integration.cluster import Cluster, Settings
from tests.integration.identity.logged import Origin, play_logged
from tests.integration.identity.shapes import SERVER_ZONE, shapes_for
from tests.integration.identity.stage import History, Stage
from tests.integration.identity.stories import make_up
from tests.integration.identity.trial import EXACT, LISTED, Trial
from tests.integration.tools import br
from tests.support.soak import rounds

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("identity"), release, Settings()) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            sql.run(f"SET GLOBAL time_zone = '{SERVER_ZONE}'")
        yield cluster


@pytest.fixture(scope="module")
def log(cluster):
    path = cluster.home / "log"
    br(cluster, "log", "start", "--task-name", "identity", "-s", f"local://{path}")
    return path


def _judge_all(played: Iterable[tuple[Trial, History]]) -> tuple[Counter[str], Counter[str]]:
    outcomes, rows = Counter[str](), Counter[str]()
    for trial, history in played:
        try:
            outcomes[trial.judge(history, rows)] += 1
        except BaseException:
            print(history.story)
            raise
    print(*(f"\n{count:5} {outcome}" for outcome, count in sorted(outcomes.items())))
    print(f"{rows['left']} of {rows['free']} rows without a real conflict were left")
    return outcomes, rows


def test_histories_from_the_cluster(cluster):
    shapes = shapes_for(cluster)

    def play(stage):
        trial = Trial(stage, cluster.tidb, ("--pd", cluster.pd))
        for seed in range(rounds(78, 1000)):
            story = make_up(seed, shapes[seed % len(shapes)])
            stage.fill(story)
            yield trial, stage.play(story)

    with cluster.sql() as sql:
        outcomes, rows = _judge_all(play(Stage(sql, "live")))
    assert outcomes[f"{EXACT} (later writes)"]
    assert outcomes[f"{LISTED} (later writes)"]
    # Most of these transactions change keys, and have too few rows to show which row is which.
    assert rows["left"] < 0.3 * rows["free"], rows


@pytest.mark.parametrize("origin", Origin)
def test_histories_from_a_log(cluster, log, origin):
    if origin is Origin.IMPORTED and cluster.release.version < (8, 1):
        pytest.skip("needs IMPORT INTO FROM SELECT")

    def play(sql):
        for batch in range(rounds(1, 4)):
            stage = Stage(sql, f"{origin.name.lower()}_{batch}")
            first_seed = 10_000 * (1 + list(Origin).index(origin)) + 100 * batch
            yield from play_logged(cluster, stage, log, origin, first_seed)

    with cluster.sql() as sql:
        assert _judge_all(play(sql))[0]
