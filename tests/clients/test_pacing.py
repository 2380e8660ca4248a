"""A store's background reads stay within their share of its cores, and within the read limit."""

from types import SimpleNamespace

import grpc
import pytest

from bkctl.clients import pacing
from bkctl.clients.pacing import Applications, Pacing, StorePace, Work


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
    assert Applications().cores_of(1, SimpleNamespace(debug=debug)) == cores


def test_a_compacting_store_is_asked_ever_more_rarely_until_it_answers(monkeypatch):
    class Late(grpc.RpcError):
        def code(self):
            return grpc.StatusCode.DEADLINE_EXCEEDED

    def get_metrics(*_, timeout):
        if now < end:
            queued.append(now)
            raise Late
        counts = 'tikv_grpc_request_source_counter_vec{source="a"} 1\n'
        return SimpleNamespace(prometheus=f"tikv_server_cpu_cores_quota 16\n{counts}")

    grpc.Call.register(Late)
    monkeypatch.setattr(pacing, "time", SimpleNamespace(monotonic=lambda: now))
    services = SimpleNamespace(debug=SimpleNamespace(GetMetrics=get_metrics))
    pauses, queued, found, end = {}, [], {}, 6000
    for now in range(0, end + 1800, 10):
        if now in (0, 30, 1000):  # The next phase of the command begins.
            applications = Applications(pauses)
        found[now] = applications.cores_of(1, services), applications.are_absent(1, services)
    assert queued == [0, 60, 180, 420, 900, 1860, 3660, 5460]
    assert {each for at, each in found.items() if at < end} == {(2, False)}
    assert found[now] == (16, True)


@pytest.mark.parametrize(("cores", "idle"), [(1, 0.5), (2, 1), (8, 2), (16, 4), (128, 4)])
def test_an_idle_store_gives_more_until_an_application_starts(cores, idle):
    pace, usual = StorePace(Pacing(1 / 8, idle_share=1 / 4), cores), StorePace(Pacing(1 / 8), cores)
    pace.is_idle, work = True, Work(seconds=0.95)
    assert pace.slots / pace.period(1.0, work) == idle
    assert pace.slots / pace.period(1.0, Work(seconds=0.6)) <= 0.25
    pace.is_idle = False
    assert (pace.slots, pace.period(1.0, work)) == (usual.slots, usual.period(1.0, work))


@pytest.fixture
def is_idle(monkeypatch):
    """Ask about a store at a time, at which it has these counts of requests by source."""
    applications = Applications()

    def ask(now, counts, store=1, others=""):
        name = "tikv_grpc_request_source_counter_vec"
        text = others + "".join(f'{name}{{source="{k}"}} {v}\n' for k, v in counts.items())
        debug = SimpleNamespace(GetMetrics=lambda *_, timeout: SimpleNamespace(prometheus=text))
        monkeypatch.setattr(pacing, "time", SimpleNamespace(monotonic=lambda: now))
        return applications.are_absent(store, SimpleNamespace(debug=debug))

    return ask


@pytest.mark.parametrize(
    "source", ["internal_ddl", "retry_leader_leader_internal_others", "external_bkctl_br"]
)
def test_background_requests_leave_a_store_idle(is_idle, source):
    assert [is_idle(now, {source: now}) for now in range(5)] == [False] * 3 + [True] * 2


@pytest.mark.parametrize(
    "name",
    [
        'tikv_import_rpc_duration_count{request="multi-ingest",result="ok"}',
        'tikv_backup_range_size_bytes_count{cf="write"}',
    ],
)
@pytest.mark.parametrize("goes_on", [False, True])
def test_a_store_is_busy_during_an_import_or_a_backup_by_br(is_idle, name, goes_on):
    found = [
        is_idle(now, {"internal_ddl": now}, others=f"{name} {7 + now * goes_on}\n")
        for now in range(5)
    ]
    assert found[-1] != goes_on


@pytest.mark.parametrize(
    "source", ["", "unknown", "external_Insert", "leader_external_Select_internal"]
)
def test_other_requests_make_all_stores_busy_until_they_have_long_ended(is_idle, source):
    for store in (1, 2):
        assert [is_idle(now, {source: 7}, store) for now in (0, 3)] == [False, True]
    assert not is_idle(4, {source: 8})
    assert not is_idle(4, {source: 7}, store=2)
    assert [is_idle(now, {source: 9}) for now in (33, 34, 63, 64)] == [False] * 3 + [True]


def test_a_store_without_the_counts_is_never_idle(is_idle):
    assert not any(is_idle(now, {}) for now in range(100))
    assert [is_idle(now, {"": 1}) for now in (200, 203)] == [False, True]
    assert not is_idle(204, {})


@pytest.mark.parametrize("count", [lambda now: now, lambda now: max(now, 50), lambda now: None])
def test_a_store_that_gets_no_more_checksums_is_still_watched(monkeypatch, count):
    def services(count):
        def metrics(*_, timeout):
            line = f'tikv_grpc_request_source_counter_vec{{source=""}} {count(now)}\n'
            return SimpleNamespace(prometheus=line)

        return SimpleNamespace(debug=SimpleNamespace(GetMetrics=metrics))

    monkeypatch.setattr(pacing, "time", SimpleNamespace(monotonic=lambda: now))
    applications, idle = Applications(), []
    for now in range(200):
        if now < 5:
            applications.are_absent(1, services(count))
        idle.append(applications.are_absent(2, services(lambda now: 7)))
    assert not any(idle[52:])


def test_requests_that_outlast_the_idle_time_share_the_limit(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(pacing, "time", clock)
    pace, rests = StorePace(Pacing(1 / 8, 100, 1 / 4), 16), []
    pace.is_idle = True
    with pace.turn(rests.append), pace.turn(rests.append), pace.turn(rests.append):
        pace.is_idle = False
        assert pace.period(0.0, Work(size=100)) == 3


def test_an_application_may_start_while_a_slot_is_chosen():
    class Changing(StorePace):
        @property
        def slots(self):
            return counts.pop() if counts else 1

    pace, counts, rests = Changing(Pacing(), 8), [], []
    with pace.turn(rests.append):
        counts.append(2)
        with pace.turn(rests.append):
            assert rests == [0, 0]


@pytest.mark.parametrize("stores", [4, 40])
def test_the_metrics_traffic_does_not_grow_with_the_cluster(stores, monkeypatch):
    applications, clock, reads = Applications(), SimpleNamespace(now=0.0), []
    monkeypatch.setattr(pacing, "time", SimpleNamespace(monotonic=lambda: clock.now))

    def get_metrics(*_, timeout):
        reads.append(clock.now)
        return SimpleNamespace(prometheus='tikv_grpc_request_source_counter_vec{source="a"} 1\n')

    services = SimpleNamespace(debug=SimpleNamespace(GetMetrics=get_metrics))
    for clock.now in range(100):
        found = [applications.are_absent(each, services) for each in range(stores)]
    assert all(found)
    assert 300 < len(reads) <= 400
