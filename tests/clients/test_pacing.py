"""A store's background reads stay within their share of its cores, and within the read limit."""

from types import SimpleNamespace

import pytest

from bkctl.clients.pacing import Pacing, StorePace, Work, cores_of


@pytest.mark.parametrize("cores", [1, 2, 4, 8, 12, 16, 32, 128])
def test_the_requests_take_at_most_an_eighth_of_the_cores(cores):
    pace = StorePace(Pacing(1 / 8), cores)
    used = pace.slots * 1.0 / pace.period(1.0, Work(seconds=0.95))
    assert used == (cores / 8 if cores <= 8 else min(4, cores // 8))


@pytest.mark.parametrize("cores", [2, 16, 128])
def test_a_store_that_lets_requests_wait_gets_a_quarter_of_a_core(cores):
    pace = StorePace(Pacing(1 / 8), cores)
    assert pace.slots * 1.0 / pace.period(1.0, Work(seconds=0.6)) == 0.25


def test_the_slots_share_the_read_limit():
    assert StorePace(Pacing(1 / 8, limit=100), 16).period(1.0, Work(size=500)) == 10


def test_a_slot_rests_after_a_failed_request_too():
    pace, rests = StorePace(Pacing(limit=1), 0), []

    def give_up(seconds):
        rests.append(seconds)
        raise TimeoutError

    def fail():
        with pace.turn(rests.append) as work:
            work.size = 1000
            raise ConnectionError

    with pytest.raises(ConnectionError):
        fail()
    for _ in range(2):
        with pytest.raises(TimeoutError), pace.turn(give_up):
            pass
    assert [each > 0 for each in rests] == [False, True, True]


@pytest.mark.parametrize(
    ("line", "cores"), [(" 16", 16), (" 0.5", 1), ("_total 9", 2), (" NaN", 2)]
)
def test_the_cores_come_from_the_metrics(line, cores):
    text = f"# TYPE tikv_server_cpu_cores_quota gauge\ntikv_server_cpu_cores_quota{line}\n"
    debug = SimpleNamespace(GetMetrics=lambda *_, timeout: SimpleNamespace(prometheus=text))
    assert cores_of(SimpleNamespace(debug=debug)) == cores
