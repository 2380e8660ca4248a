"""A store's background reads stay within their share of its cores, and within the read limit."""

from concurrent.futures import Future
from types import SimpleNamespace

import pytest
from grpc import StatusCode

from bkctl.clients import pacing
from bkctl.clients.pacing import Applications, Pacing, StorePace, Work

IDLE = 'tikv_server_cpu_cores_quota 16\ntikv_grpc_request_source_counter_vec{source="a"} 1\n'
WAITED = Work(seconds=0.6, queued_seconds=0.4)


class Call(Future):
    def end(self, text="", code=StatusCode.OK):
        self.code = lambda: code
        self.set_result(SimpleNamespace(prometheus=text))


class Store:
    """The services of a store with these `metrics`. While those are None, requests stay open."""

    def __init__(self, metrics):
        self.metrics, self.calls = metrics, []
        self.debug = SimpleNamespace(GetMetrics=self)

    def future(self, request, timeout):
        self.calls.append(call := Call())
        if self.metrics is not None:
            call.end(self.metrics)
        return call


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """A clock that tests set. A wait for a store's first metrics advances it."""
    clock = SimpleNamespace(now=0.0, cpu=0.0)
    clock.monotonic, clock.process_time = lambda: clock.now, lambda: clock.cpu

    def wait(event, seconds):
        if not event.is_set():
            clock.now += max(0, seconds)

    def new_load(usual=pacing._Load):
        return usual(was_tried=type("Event", (pacing.threading.Event,), {"wait": wait})())

    monkeypatch.setattr(pacing, "time", clock)
    monkeypatch.setattr(pacing, "_Load", new_load)
    return clock


@pytest.mark.parametrize("cores", [1, 2, 4, 8, 12, 16, 32, 128])
def test_the_requests_take_at_most_an_eighth_of_the_cores(cores):
    pace = StorePace(Pacing(1 / 8), cores)
    used = pace.slots * 1.0 / pace.period(1.0, Work(seconds=1.0))
    assert used == (cores / 8 if cores <= 8 else min(4, cores // 8))


@pytest.mark.parametrize("cores", [2, 16, 128])
def test_a_store_that_lets_requests_wait_gets_a_quarter_of_a_core(cores):
    pace = StorePace(Pacing(1 / 8), cores)
    assert pace.slots * 1.0 / pace.period(1.0, WAITED) == 0.25


def rest_after(pace, clock, took, cpu, seconds=None):
    """Return the rest after a request, during which the process has used `cpu` seconds."""
    rests = []

    def wait(rest):
        rests.append(rest)
        clock.now += rest + 1e-9

    with pace.turn(wait) as work:
        clock.now, clock.cpu, work.seconds = clock.now + took, clock.cpu + cpu, seconds
    with pace.turn(wait):
        return sum(rests)


@pytest.mark.parametrize(
    ("took", "cpu", "seconds", "rest"),
    [
        (1, 1, 0.1, 0),
        (1, 1, 0.5, 1),
        (1, 1, 60, 3),
        (1, 0, 0.1, 3),
        (0.02, 0.02, None, 0),
        (0.02, 0, None, 0.06),
        (1, 1, None, 2.92),
    ],
)
def test_the_wait_for_other_threads_causes_no_rest(clock, took, cpu, seconds, rest):
    found = rest_after(StorePace(Pacing(1 / 8), 2), clock, took, cpu, seconds)
    assert found == pytest.approx(rest, abs=1e-6)


def test_a_rest_ends_when_the_store_turns_out_to_be_idle(clock):
    pace, rests = StorePace(Pacing(1 / 8, idle_share=1 / 4), 2), []
    with pace.turn(rests.append):
        clock.now += 1

    def wait(rest):
        rests.append(rest)
        pace.is_idle = True

    with pace.turn(wait):
        assert rests == [0, 3, 0]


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
    assert Applications().cores_of(1, Store(text)) == cores


def test_a_compacting_store_has_one_request_until_it_answers(clock):
    applications, store, found = Applications(), Store(None), set()
    for clock.now in range(0, 6000, 10):
        found.add((applications.cores_of(1, store), applications.are_absent(1, store)))
    assert (len(store.calls), found) == (1, {(2, False)})
    store.metrics = IDLE
    store.calls[0].end(IDLE)
    clock.now += 3
    assert (applications.cores_of(1, store), applications.are_absent(1, store)) == (16, True)


@pytest.mark.parametrize(
    ("code", "calls"),
    [(StatusCode.CANCELLED, 1), (StatusCode.DEADLINE_EXCEEDED, 1), (StatusCode.UNAVAILABLE, 10)],
)
def test_later_phases_add_nothing_to_the_queue_of_a_compacting_store(clock, code, calls):
    loads, store = {}, Store(None)
    for clock.now in range(0, 100_000, 10_000):
        assert Applications(loads).are_absent(1, store) is False
        if not store.calls[-1].done():
            store.calls[-1].end(code=code)
    assert len(store.calls) == calls


def test_the_next_phase_knows_that_the_store_is_idle(clock):
    loads, store = {}, Store(IDLE)
    first = Applications(loads)
    for clock.now, store.metrics in ((0, IDLE), (3, IDLE), (4, None)):
        first.are_absent(1, store)
    store.calls[-1].end(code=StatusCode.CANCELLED)
    clock.now, store.metrics = 20, IDLE
    assert Applications(loads).are_absent(1, store)


def test_a_hung_store_delays_no_request_to_another(clock):
    applications, hung, healthy, found = Applications(), Store(IDLE), Store(IDLE), []
    applications.are_absent(1, hung)
    for now in range(20):
        clock.now, hung.metrics = now, IDLE if now < 5 else None
        found.append(applications.are_absent(2, healthy))
        assert clock.now == now
    assert found == [None] * 3 + [True] * 7 + [False] * 10
    assert sum(not call.done() for call in hung.calls) == 1


@pytest.mark.parametrize(
    ("cores", "at_first", "idle"), [(1, 0.5, 1), (2, 1, 2), (8, 1, 2), (16, 2, 4), (128, 4, 4)]
)
def test_an_idle_store_gives_more_until_an_application_starts(cores, at_first, idle):
    pace, usual = StorePace(Pacing(1 / 8, idle_share=1 / 4), cores), StorePace(Pacing(1 / 8), cores)
    work = Work(seconds=1.0)
    for pace.is_idle, used in ((None, at_first), (True, idle)):
        assert pace.slots / pace.period(1.0, work) == used
        assert pace.slots / pace.period(1.0, WAITED) <= 0.25
    pace.is_idle = False
    assert (pace.slots, pace.period(1.0, work)) == (usual.slots, usual.period(1.0, work))


@pytest.fixture
def is_idle(clock):
    """Ask about a store at a time, at which it has these counts of requests by source."""
    applications = Applications()

    def ask(now, counts, store=1, others=""):
        clock.now, name = now, "tikv_grpc_request_source_counter_vec"
        text = others + "".join(f'{name}{{source="{k}"}} {v}\n' for k, v in counts.items())
        return applications.are_absent(store, Store(text))

    return ask


@pytest.mark.parametrize(
    "source", ["internal_ddl", "retry_leader_leader_internal_others", "external_bkctl_br"]
)
def test_background_requests_leave_a_store_idle(is_idle, source):
    assert [is_idle(now, {source: now}) for now in range(5)] == [None] * 3 + [True] * 2


def test_an_application_is_seen_after_a_second(is_idle):
    assert [is_idle(now, {"external_Select": now}) for now in range(3)] == [None, False, False]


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
    assert found[-1] == (not goes_on)


def backups(files, **storages):
    name = "tikv_external_storage_create_seconds_count"
    opened = "".join(f'{name}{{type="{k}"}} {v}\n' for k, v in storages.items())
    return f'tikv_backup_range_size_bytes_count{{cf="write"}} {files}\n{opened}'


def test_our_own_backup_requests_leave_a_store_idle_until_br_starts(is_idle):
    # The files of a request appear seconds after its start.
    found = [
        is_idle(now, {"": 1}, others=backups(now // 10, noop=(now + 9) // 10, s3=now // 200))
        for now in range(201)
    ]
    assert found[3:] == [True] * 197 + [False]


def test_a_running_br_is_seen_after_our_own_backup_requests(is_idle):
    found = [is_idle(now, {"": 1}, others=backups(now, noop=min(now, 9))) for now in range(80)]
    assert found[3:] == [True] * 67 + [False] * 10


@pytest.mark.parametrize(
    "source", ["", "unknown", "external_Insert", "leader_external_Select_internal"]
)
def test_other_requests_make_all_stores_busy_until_they_have_long_ended(is_idle, source):
    found = [is_idle(now, {source: 7}, store) for now in (0, 3) for store in (1, 2)]
    assert found == [None, None, True, True]
    assert is_idle(4, {source: 8}) is False
    assert is_idle(4, {source: 7}, store=2) is False
    assert [is_idle(now, {source: 9}) for now in (33, 34, 63, 64)] == [False] * 3 + [True]


def test_a_store_without_the_counts_is_never_idle(is_idle):
    assert {is_idle(now, {}) for now in range(100)} == {False}
    assert [is_idle(now, {"": 1}) for now in (200, 203)] == [None, True]
    assert is_idle(204, {}) is False


@pytest.mark.parametrize("count", [lambda now: now, lambda now: max(now, 50), lambda now: None])
def test_a_store_that_gets_no_more_checksums_is_still_watched(clock, count):
    applications, left, other, idle = Applications(), Store(""), Store(IDLE), []
    for clock.now in range(200):
        left.metrics = f'tikv_grpc_request_source_counter_vec{{source=""}} {count(clock.now)}\n'
        if clock.now < 5:
            applications.are_absent(1, left)
        idle.append(applications.are_absent(2, other))
    assert set(idle[52:]) == {False}


def test_requests_that_outlast_the_idle_time_share_the_limit():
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
def test_the_metrics_traffic_does_not_grow_with_the_cluster(stores, clock):
    applications, store = Applications(), Store(IDLE)
    for clock.now in range(100):
        found = [applications.are_absent(each, store) for each in range(stores)]
    assert all(found)
    assert 300 < len(store.calls) <= 400


@pytest.mark.parametrize(("ranges", "threads"), [(1, 1), (3, 3), (20, 4)])
def test_a_scan_without_changes_counts_for_each_of_its_threads(ranges, threads):
    work = Work(scanned_ranges=ranges)
    assert StorePace(Pacing(1 / 8), 8).period(2.0, work) == 2 * threads
    assert StorePace(Pacing(1 / 8, 32 << 20), 8).period(2.0, work) == 16 * threads
