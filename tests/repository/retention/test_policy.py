"""The retention policy follows restic's rules and never breaks a backup chain."""

from __future__ import annotations

from datetime import timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import structs

from bkctl.repository.backup_dir.report import KeyRange, StoreSequence
from bkctl.repository.catalog.chain import Chains
from bkctl.repository.catalog.entries.summary import BackupState, BackupSummary
from bkctl.repository.retention.policy import RetentionGroup, RetentionPolicy, judge
from tests.support.repository.schedules import HOUR, START, backup, fulls, ts
from tests.support.soak import rounds


def kept(backups: list[BackupSummary], policy: RetentionPolicy) -> list[str]:
    verdicts = judge(Chains("local:///r", backups), policy)
    assert {verdict.backup.name for verdict in verdicts} == {b.name for b in backups}
    return [verdict.backup.name for verdict in verdicts if verdict.is_kept]


DAILY = fulls(*(day * 24 + hour for day in range(4) for hour in (1, 23)))


@pytest.mark.parametrize(
    ("policy", "expected"),
    [
        (RetentionPolicy(last=1), ["95"]),
        (RetentionPolicy(last=3), ["71", "73", "95"]),
        (RetentionPolicy(last=99), [b.name for b in DAILY]),
        (RetentionPolicy(daily=2), ["71", "95"]),
        # While there are fewer days than asked for, the oldest backup is kept too.
        (RetentionPolicy(daily=4), ["23", "47", "71", "95"]),
        (RetentionPolicy(daily=5), ["1", "23", "47", "71", "95"]),
        # 2026-01-01 is a Thursday: all are in one ISO week, and in one month.
        (RetentionPolicy(weekly=1), ["95"]),
        (RetentionPolicy(weekly=2), ["1", "95"]),
        (RetentionPolicy(monthly=1), ["95"]),
        (RetentionPolicy(within=24 * HOUR), ["71", "73", "95"]),
        (RetentionPolicy(within=24 * HOUR - 1), ["73", "95"]),
        (RetentionPolicy(within=0), ["95"]),
        (RetentionPolicy(last=2, daily=2), ["71", "73", "95"]),
    ],
)
def test_retention_rules_keep_the_expected_backups(
    policy: RetentionPolicy, expected: list[str]
) -> None:
    assert kept(DAILY, policy) == expected


def test_daily_backups_of_an_idle_store_count_as_separate_days() -> None:
    """Nothing proves that they are complete through their ends, and deletes may tell them apart."""
    nights = [backup(str(day), None, day * 24, through=ts(1)) for day in range(1, 6)]
    assert kept(nights, RetentionPolicy(daily=3)) == ["1", "3", "4", "5"]


def test_the_last_backup_of_a_crashed_cluster_stays_until_a_later_one_is_complete() -> None:
    """The crash came so soon after a backup that the stores prove only an earlier time."""
    facts = {"through": ts(1.99), "stopped": True, "created": START.timestamp() + 4 * HOUR}
    crashed = [backup(f"crashed {end}", None, end, **facts) for end in (3, 4)]
    assert kept([*fulls(1, 2), *crashed], RetentionPolicy(daily=1)) == ["2", "crashed 4"]
    assert kept([*fulls(1, 2, 5), *crashed], RetentionPolicy(daily=1)) == ["5"]


def test_days_weeks_and_months_without_a_backup_do_not_count() -> None:
    backups = fulls(0, 24 * 40, 24 * 41, 24 * 90)
    assert kept(backups, RetentionPolicy(daily=3)) == ["960", "984", "2160"]
    assert kept(backups, RetentionPolicy(weekly=2)) == ["984", "2160"]
    assert kept(backups, RetentionPolicy(monthly=3)) == ["0", "984", "2160"]


def test_weeks_are_iso_weeks_across_the_new_year() -> None:
    # Mon 2025-12-29 and Thu 2026-01-01 are in week 1 of 2026, Sun 2025-12-28 is not.
    backups = fulls(-24 * 4 + 1, -24 * 3 + 1, 1)
    assert kept(backups, RetentionPolicy(weekly=1)) == ["1"]
    assert kept(backups, RetentionPolicy(weekly=2)) == ["-95", "1"]


CHAIN = [backup("full", None, 1), *(backup(f"i{n}", n, n + 1) for n in range(1, 6))]


def test_the_bases_of_a_kept_backup_are_kept() -> None:
    later = backup("later", None, 9)
    assert kept([*CHAIN, later], RetentionPolicy(last=1)) == ["later"]
    assert kept([*CHAIN, later], RetentionPolicy(last=2)) == [*(b.name for b in CHAIN), "later"]
    assert kept(CHAIN, RetentionPolicy(last=1)) == [b.name for b in CHAIN]
    branch = backup("branch", 2, 8)
    assert kept([*CHAIN, branch], RetentionPolicy(last=1)) == ["full", "i1", "branch"]


def test_the_reasons_for_keeping_are_reported() -> None:
    verdicts = judge(Chains("local:///r", CHAIN[:2]), RetentionPolicy(last=1, daily=3))
    assert [verdict.reasons for verdict in verdicts] == [
        ("oldest backup, kept while there are fewer than 3 daily backups", "i1 depends on it"),
        ("last 1 of 1", "daily 1 of 3 (2026-01-01)"),
    ]


def test_a_full_backup_replaces_an_incremental_with_the_same_end() -> None:
    merged = backup("merged", None, 6, created=1e9)
    assert kept([*CHAIN, merged], RetentionPolicy(last=1)) == ["merged"]


@pytest.mark.parametrize(
    "other",
    [
        {"store_id": 2},
        {"cluster_id": 8},
        {"store_id": None},
        {"mode": "raw"},
        {"window": KeyRange(b"a", b"b")},
    ],
)
def test_rules_apply_separately_to_backups_of_different_data(other: dict[str, object]) -> None:
    backups = [*fulls(1, 2), backup("x", None, 3, **other), backup("y", None, 4, **other)]
    assert kept(backups, RetentionPolicy(last=1)) == ["2", "y"]


def test_rules_apply_separately_to_rawkv_column_families() -> None:
    backups = [backup(cf, None, n, mode="raw", cf=cf) for n, cf in enumerate(("write", "default"))]
    assert kept(backups, RetentionPolicy(last=1)) == ["write", "default"]


def test_unrestorable_backups_are_kept_and_not_counted() -> None:
    damaged = backup("damaged", None, 7, state=BackupState.DAMAGED, remark="bad sum")
    above = backup("above", 7, 8)
    orphan = backup("orphan", 50, 60)
    backups = [*fulls(1, 2), damaged, above, orphan]
    assert kept(backups, RetentionPolicy(last=1)) == ["2", "damaged", "above", "orphan"]
    reasons = {
        verdict.backup.name: "; ".join(verdict.reasons)
        for verdict in judge(Chains("local:///r", backups), RetentionPolicy(last=1))
    }
    assert reasons["damaged"].startswith("corrupt, never pruned: bad sum")
    assert reasons["above"] == "depends on damaged, which is corrupt; never pruned"
    assert reasons["orphan"].startswith("cannot be restored because its base backup is missing")


def test_a_backup_dated_in_the_future_displaces_no_other() -> None:
    chains = Chains("local:///r", fulls(1, 25, 49, 9999))
    now = (START + timedelta(hours=49)).timestamp()
    for policy in (
        RetentionPolicy(last=1),
        RetentionPolicy(within=24 * HOUR - 1),
        RetentionPolicy(tags=("x",)),
    ):
        verdicts = judge(chains, policy, now=now)
        assert [verdict.backup.name for verdict in verdicts if verdict.is_kept] == ["49", "9999"]
    # By a clock that has gone back, all of them are.
    assert all(verdict.is_kept for verdict in judge(chains, RetentionPolicy(last=1), now=0.0))


def test_the_base_of_an_unfinished_backup_is_kept() -> None:
    backups = fulls(1, 2)
    unfinished = backup("u", 1, 3, state=BackupState.UNFINISHED)
    chains = Chains("local:///r", [*backups, unfinished])
    verdicts = judge(chains, RetentionPolicy(last=1), [unfinished])
    assert [(v.backup.name, v.reasons[0]) for v in verdicts if v.is_kept] == [
        ("1", "unfinished backup u depends on it"),
        ("2", "last 1 of 1"),
    ]


@st.composite
def repositories(draw: st.DrawFn) -> list[BackupSummary]:
    """Fulls and incrementals of one or two stores, some damaged, some without a base."""
    found: list[BackupSummary] = []
    hours = st.integers(0, 24 * 70)
    for number in range(draw(st.integers(0, 14))):
        store = draw(st.sampled_from([1, 1, 1, 2]))
        end = draw(hours)
        start: float | None = None
        follows = bool(found) and draw(st.booleans())
        if follows:
            ends = [round((b.facts.end_ts or 0) - ts(0)) // (ts(1) - ts(0)) for b in found]
            start = draw(st.sampled_from(ends)) + draw(st.sampled_from((0, 0, 0, 0, 1)))
            end = start + draw(st.integers(0, 60))
        is_damaged = draw(st.integers(0, 9)) == 0
        state = BackupState.DAMAGED if is_damaged else BackupState.COMPLETE
        made = draw(st.floats(0, 100))
        found.append(backup(f"b{number}", start, end, store_id=store, state=state, created=made))
    return found


policies = st.builds(
    RetentionPolicy,
    last=st.integers(0, 4),
    daily=st.integers(0, 5),
    weekly=st.integers(0, 4),
    monthly=st.integers(0, 3),
    within=st.none() | st.integers(0, 24 * 30 * HOUR),
).filter(lambda policy: not policy.is_empty)


def restorable(backups: list[BackupSummary]) -> set[str]:
    chains = Chains("local:///r", backups)
    return {
        backup.name
        for backup in backups
        if not chains.is_orphan(backup)
        and all(part.is_complete for part in chains.chain_of(backup))
    }


@pytest.mark.thorough
@settings(max_examples=rounds(30, soak=1000))
@given(repositories(), policies)
def test_no_kept_backup_loses_its_base(
    backups: list[BackupSummary], policy: RetentionPolicy
) -> None:
    staying = kept(backups, policy)
    left = [backup for backup in backups if backup.name in staying]
    before, after = Chains("local:///r", backups), Chains("local:///r", left)
    for each in left:
        assert before.is_orphan(each) == after.is_orphan(each)
        base = before.base_of(each)
        assert base is None or base.name in staying
    assert restorable(left) == restorable(backups) & set(staying)


@pytest.mark.thorough
@settings(max_examples=rounds(30, soak=1000))
@given(repositories(), policies)
def test_chains_stay_intact_after_each_deletion(
    backups: list[BackupSummary], policy: RetentionPolicy
) -> None:
    verdicts = judge(Chains("local:///r", backups), policy)
    left = {backup.name: backup for backup in backups}
    usable = restorable(backups)
    for verdict in reversed(verdicts):
        if not verdict.is_kept:
            del left[verdict.backup.name]
            assert restorable(list(left.values())) == usable & left.keys()


@pytest.mark.thorough
@settings(max_examples=rounds(30, soak=1000))
@given(repositories(), policies)
def test_the_newest_of_each_group_and_corrupt_backups_are_kept(
    backups: list[BackupSummary], policy: RetentionPolicy
) -> None:
    staying = kept(backups, policy)
    usable = restorable(backups)
    newest: dict[RetentionGroup, int] = {}
    for each in backups:
        if each.name in usable:
            group = RetentionGroup.of(each)
            newest[group] = max(newest.get(group, 0), each.facts.end_ts or 0)
        else:
            assert each.name in staying
    for group, end in newest.items():
        assert any(
            b.name in staying and RetentionGroup.of(b) == group and b.facts.end_ts == end
            for b in backups
        )


@pytest.mark.thorough
@settings(max_examples=rounds(30, soak=1000))
@given(repositories(), policies)
def test_a_second_prune_deletes_nothing(
    backups: list[BackupSummary], policy: RetentionPolicy
) -> None:
    staying = kept(backups, policy)
    left = [backup for backup in backups if backup.name in staying]
    assert kept(left, policy) == staying


def test_a_future_end_timestamp_does_not_make_a_backup_newer():
    """Between them a table was dropped, which is no commit: both are complete through one time."""
    made = START.timestamp()
    ahead = backup("ahead", None, 30, through=ts(-1), created=made)
    later = backup("later", None, 1, through=ts(-1), created=made + 2 * HOUR)
    assert kept([ahead, later], RetentionPolicy(last=1)) == ["later"]
    assert Chains("local:///r", [ahead, later]).find("latest") == later


def test_the_later_state_of_a_store_is_newer_despite_a_wrong_clock():
    """A table was dropped between them, which is not a commit, and the clock was set back."""
    made = START.timestamp()

    def of_state(name: str, end: float, sequence: int, store_id: int = 1) -> BackupSummary:
        state = (StoreSequence(store_id, sequence),)
        return backup(name, None, end, through=ts(-1), created=made + end * HOUR, sequences=state)

    first, second = of_state("first", 30, 100), of_state("second", 1, 101)
    assert kept([first, second], RetentionPolicy(last=1)) == ["second"]
    assert Chains("local:///r", [first, second]).find("latest") == second
    # Sequence numbers of different stores cannot be compared.
    assert kept([first, of_state("second", 1, 101, store_id=2)], RetentionPolicy(last=1)) == [
        "first"
    ]
    # A backup of an earlier timestamp is missing commits, however late it was taken.
    older = structs.replace(second, facts=structs.replace(second.facts, through=ts(-2)))
    assert kept([first, older], RetentionPolicy(last=1)) == ["first"]
