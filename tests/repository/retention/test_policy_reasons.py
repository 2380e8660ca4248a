"""Tests the reason and the warning that the retention policy gives for each kept backup."""

import pytest
from msgspec.structs import replace

from bkctl.repository.backup_dir.pins_tags import Marks
from bkctl.repository.backup_dir.table_scope import TableScope
from bkctl.repository.catalog.chain import Chains
from bkctl.repository.catalog.entries.summary import BackupFacts, BackupState, BackupSummary
from bkctl.repository.retention.policy import (
    RetentionGroup,
    RetentionPolicy,
    judge,
    possible_bases,
    time_of,
)
from tests.support.repository.filtered_backups import of_tables
from tests.support.repository.findings import corrupt
from tests.support.repository.schedules import HOUR, START, backup, fulls, ts

LAST, MONTH = RetentionPolicy(last=1), 31 * 24 * HOUR
UNREADABLE = {"state": BackupState.UNREADABLE, "remark": "it is archived"}


def seconds(hours):
    return START.timestamp() + hours * HOUR


def reasons(backups, policy=LAST, **options):
    """Return the reasons, and then any warning, of each kept backup."""
    verdicts = judge(Chains("local:///r", backups), policy, **options)
    return {
        each.backup.name: [*each.reasons, *[each.warning] * (each.warning != "")]
        for each in verdicts
        if each.is_kept
    }


def test_each_rule_names_itself():
    marks = Marks(is_pinned=True, tags=("other", "audit"))
    backups = [backup("old", None, 1, marks=marks), *fulls(30, 800)]
    policy = RetentionPolicy(2, 2, 1, 3, within=0, tags=("audit",))
    assert reasons(backups, policy) == {
        "old": [
            "pinned",
            "tagged audit",
            "oldest backup, kept while there are fewer than 3 monthly backups",
        ],
        "30": ["last 2 of 2", "daily 2 of 2 (2026-01-02)", "monthly 2 of 3 (2026-01)"],
        "800": [
            "last 1 of 2",
            "daily 1 of 2 (2026-02-03)",
            "weekly 1 of 1 (2026-W06)",
            "monthly 1 of 3 (2026-02)",
            "within --keep-within of the newest backup",
        ],
    }
    assert reasons(fulls(1, 2), RetentionPolicy(tags=("audit",))) == {"2": ["the newest"]}
    assert reasons(fulls(1, 30), RetentionPolicy(daily=3))["1"] == ["daily 2 of 3 (2026-01-01)"]


def test_backups_with_an_early_recovery_point_are_also_kept_by_their_end():
    idle = [backup(f"{end}", None, end, through=ts(1)) for end in (30, 50, 60, 80)]
    assert reasons(idle, RetentionPolicy(daily=2)) == {
        "30": ["oldest backup, kept while there are fewer than 2 daily backups"],
        "60": ["daily, by its end timestamp (2026-01-03)"],
        "80": ["daily 1 of 2 (2026-01-01)"],
    }
    assert list(reasons([idle[3], backup("later", None, 2)])) == ["later"]


@pytest.mark.parametrize(
    ("facts", "reason"),
    [
        ({"state": BackupState.LOG}, "a br log backup, never pruned"),
        ({"state": BackupState.ENCRYPTED, "remark": "encrypted by br"}, "encrypted by br"),
        ({"state": BackupState.DAMAGED, "remark": "no report"}, "corrupt, never pruned: no report"),
        ({"state": BackupState.DAMAGED}, "corrupt, never pruned: it cannot be read"),
        ({"is_partial": True}, "partial backup"),
        ({"store_id": 4}, "backup of another store"),
        ({"start_ts": ts(0.5)}, "cannot be restored because its base backup is missing"),
        ({"end_ts": ts(3.001)}, "ends in the future"),
    ],
)
def test_some_backups_are_kept_without_counting(facts, reason):
    found = reasons([backup("odd", None, 1, **facts), *fulls(2, 3)], store_id=1, now=seconds(2))
    assert (found["odd"][0].startswith(reason), found["3"], len(found)) == (
        True,
        ["last 1 of 1"],
        2,
    )


@pytest.mark.parametrize(
    ("facts", "reason"),
    [
        (UNREADABLE, "not pruned while its base backup base cannot be read: it is archived"),
        ({"state": BackupState.DAMAGED}, "depends on base, which is corrupt; never pruned"),
    ],
)
def test_a_backup_with_an_unusable_base_is_kept(facts, reason):
    backups = [backup("base", None, 1, **facts), backup("incr", 1, 2), *fulls(3)]
    assert reasons(backups)["incr"] == [reason]


def test_dependents_and_the_storage_keep_a_backup():
    unfinished = backup("next", 2, 9, state=BackupState.UNFINISHED)
    backups = [*fulls(1, 3, 4), backup("incr", 1, 2), unfinished]
    assert reasons(backups, unfinished=[unfinished], held={"3": "locked"}) == {
        "1": ["incr depends on it"],
        "incr": ["unfinished backup next depends on it"],
        "3": ["locked"],
        "4": ["last 1 of 1"],
    }


@pytest.mark.parametrize(
    ("facts", "problem"),
    [
        ({"findings": (corrupt("a"),)}, f"3 is corrupt: {corrupt('a').message}"),
        ({"gap": "a gap"}, "a gap"),
    ],
)
def test_an_intact_backup_is_kept_beside_a_newer_one_that_does_not_restore(facts, problem):
    warning = f"the newest backup cannot be restored, because {problem}. Take a new backup"
    broken = backup("3", None, 3, **facts)
    assert reasons([*fulls(1, 2), broken]) == {
        "2": ["last 1 of 1, of the intact backups"],
        "3": ["last 1 of 1", warning],
    }
    assert list(reasons([*fulls(1), broken])) == ["1", "3"]
    assert list(reasons([broken], RetentionPolicy(tags=("x",)))) == ["3"]


def test_gaps_that_were_allowed_cause_no_warning():
    assert reasons([backup("1", None, 1, gap="a gap", through=0)]) == {"1": ["last 1 of 1"]}


@pytest.mark.parametrize(
    ("ends", "now", "keeps"),
    [
        ((1, 9), 25.1, True),
        ((1, 9), 25, False),
        ((1, 8.9, 9), 99, True),
        ((1, 8.85, 8.9, 8.95, 9), 99, True),
        ((1, 8.8, 8.85, 8.9, 8.95, 9), 99, False),
        ((1, 8.8, 8.82, 8.9, 8.95, 9), 99, True),
        ((1, 8.996, 8.997, 8.998, 8.999, 9), 99, True),
    ],
)
def test_minutes_are_taken_for_months_unless_a_schedule_is_that_frequent(ends, now, keeps):
    policy = RetentionPolicy(within=360, within_months=6 * MONTH)
    found = reasons(fulls(-5000, *ends), policy, now=seconds(now))
    assert ("1" in found, "-5000" in found) == (keeps, False)
    if keeps:
        assert found["1"][0] == "within 6mo of the newest backup"
        assert found["1"][1].startswith("--keep-within 6m means minutes")
    assert list(reasons(fulls(1, 9), RetentionPolicy(within=360), now=seconds(99))) == ["9"]


def test_each_table_of_br_keeps_its_newest_backup():
    backups = [
        of_tables(1, "da", "db"),
        of_tables(2, "da", "db"),
        of_tables(3, "da"),
        of_tables(4, "da"),
    ]
    reason, warning = reasons(backups)["2"]
    assert (list(reasons(backups)), reason) == (
        ["2", "4"],
        f"last 1 of 1 for {backups[0].facts.br_tables.describe()}",
    )
    assert warning.startswith("backup 2 is kept because the newer backup 4 does not have ")
    assert "`d`.`b`" in warning
    assert list(reasons(backups, RetentionPolicy(daily=2))) == ["1", "2", "4"]
    assert len(reasons([of_tables(1, "da"), of_tables(2, "eb")])["1"]) == 1


def test_only_a_newer_backup_can_show_that_a_table_was_dropped():
    def was_dropped(table, newer):
        return table.name == "b" and newer.name != ""

    backups = [of_tables(1, "da"), of_tables(2, "da", "db"), of_tables(3, "da"), of_tables(4, "da")]
    assert list(reasons(backups, was_dropped=was_dropped)) == ["4"]
    assert list(reasons(backups[:2], RetentionPolicy(last=1), was_dropped=was_dropped)) == ["2"]
    backups[3] = replace(backups[3], gap="a gap")
    assert list(reasons(backups, was_dropped=was_dropped)) == ["3", "4"]


def test_an_intact_backup_of_each_table_is_kept():
    backups = [of_tables(1, "da"), of_tables(2, "da", gap="a gap"), of_tables(3, "eb")]
    assert list(reasons(backups)) == ["1", "2", "3"]


def test_a_base_needs_no_warning_about_its_tables():
    newer = replace(of_tables(2, "da"), facts=replace(of_tables(2, "da").facts, start_ts=ts(1)))
    assert reasons([of_tables(1, "da", "db"), newer])["1"][1:] == ["2 depends on it"]


def test_backups_of_br_and_backups_with_missing_data_form_their_own_groups():
    backups = fulls(1)[0], of_tables(1, "da"), backup("1", None, 1, through=0)
    cluster = backup("1", None, 1, br_tables=TableScope(("d", "mysql")))
    others = backup("1", None, 1, filter_rules=("d.*",)), backup("1", None, 1, mode="raw")
    assert len(set(map(RetentionGroup.of, (*backups, cluster, *others)))) == 6


def test_of_backups_with_the_same_data_the_full_one_is_newer():
    backups = [*fulls(1), backup("a", None, 2, created=1.0), backup("b", 1, 2, created=2.0)]
    assert list(reasons(backups)) == ["a"]


@pytest.mark.parametrize(("created", "expected"), [(0.5, 0.5), (1e9, 1e9), (-1, 0), (1 << 36, 0)])
def test_a_backup_without_an_end_timestamp_is_dated_by_its_creation(created, expected):
    assert time_of(backup("1", None, 1, end_ts=None, created=created)).timestamp() == expected


def unknown(name, created):
    return BackupSummary(name, BackupState.UNREADABLE, "", None, BackupFacts(), created=created)


@pytest.mark.parametrize(
    ("unreadable", "url", "expected"),
    [
        (backup("x", 2, 9, **UNREADABLE), "local:///r", {"1", "2"}),
        (backup("x", None, 9, **UNREADABLE), "local:///r", set()),
        (backup("x", 2.5, 3, **UNREADABLE), "local:///r", {"1", "2", "3", "copied"}),
        (backup("x", None, 1, base="lost", **UNREADABLE), "local:///r", {"1", "copied"}),
        (unknown("xZ-full", seconds(9)), "local:///r", set()),
        (unknown("x", seconds(2)), "local:///r", {"1", "2"}),
        (unknown("x", seconds(2) - 0.5), "local:///r", {"1"}),
        (unknown("x", seconds(2)), "s3://r", {"1", "2", "3"}),
        (unknown("x", 0), "local:///r", {"1", "2", "3", "4", "copied"}),
    ],
)
def test_an_unreadable_backup_keeps_every_backup_that_it_may_need(unreadable, url, expected):
    backups = [
        backup("1", None, 1, created=seconds(8)),  # Copying has changed the time of br's file.
        backup("2", 1, 2, created=seconds(8), same_as=("2",), is_merged=True),
        backup("3", None, 3, created=seconds(3), same_as=("3",)),
        backup("4", None, 4, created=seconds(4)),
        backup("copied", None, 0.5, created=seconds(8), same_as=("copied",)),
        backup("unfinished", None, 0.1, state=BackupState.UNFINISHED),
    ]
    found = possible_bases(Chains(url, [*backups, unreadable]))
    assert found == dict.fromkeys(
        expected, f"{unreadable.name} cannot be read, and may depend on it"
    )
    assert {*found} <= {*reasons([*backups[:-1], unreadable])} or url != "local:///r"


def test_only_the_oldest_backup_of_all_tables_is_kept_for_missing_days():
    backups = [of_tables(1, "da"), of_tables(2, "eb"), of_tables(3, "eb")]
    assert list(reasons(backups, RetentionPolicy(daily=2))) == ["1", "3"]


def test_a_table_that_is_missing_from_an_older_backup_was_not_dropped():
    backups = [of_tables(1, "da", "db"), of_tables(2, "da"), of_tables(3, "da", "db")]
    found = reasons(backups, RetentionPolicy(last=2), was_dropped=lambda *_: True)
    assert (list(found), len(found["1"])) == (["1", "2", "3"], 1)


def test_months_need_both_spans():
    assert list(reasons(fulls(1, 99), RetentionPolicy(last=1, within_months=MONTH))) == ["99"]
