"""Test which backups `diagnose` tries, and which one it selects, with scripted trials."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from bkctl.doctor.diagnosis import Diagnosis, Rescue, diagnose
from bkctl.doctor.store_check import StoreCheck
from bkctl.doctor.trial import Trial
from bkctl.keys import KeyRange
from bkctl.repository.backup_dir.report import RangeError
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.source.outcome import ScanOutcome
from bkctl.store.datadir.store_ident import StoreIdent
from bkctl.store.open_store import SourceOptions

SOME_KEYS = (UncoveredKeys(KeyRange(b"a", b"b"), 0, "a block is corrupt"),)


def store(number: int, **findings: Any) -> StoreCheck:
    usual = {"ident": StoreIdent(7, number), "is_running": False, "has_regions": True}
    return StoreCheck(SourceOptions(Path(f"tikv{number}")), number, **{**usual, **findings})


def published(**fields: Any) -> Trial:
    outcome = ScanOutcome(**{"total_kvs": 5, **fields})
    return Trial(outcome, minority=outcome.minority)


def run(stores: list[StoreCheck], *trials: Trial) -> tuple[Diagnosis, list[Rescue]]:
    """Return the diagnosis of `stores`, and the rescue backups that it tried.

    `trials` are the results of those backups in order, and must all be used.
    """
    tried: list[Rescue] = []

    def try_out(rescue: Rescue) -> Trial:
        tried.append(rescue)
        return trials[len(tried) - 1]

    diagnosis = diagnose(stores, try_out)
    assert len(tried) == len(trials)
    return diagnosis, tried


def test_intact_stores_need_one_trial_and_no_option() -> None:
    stores = [store(1), store(2)]
    diagnosis, _ = run(stores, published())
    assert diagnosis.is_well
    assert diagnosis.rescue == Rescue(tuple(stores), allows_gaps=False)


def test_a_single_damaged_store_is_not_tried_without_skip_damaged() -> None:
    diagnosis, tried = run([store(1, damage=("x",))], published(lost=SOME_KEYS))
    assert tried[0].skips_damaged
    assert (diagnosis.is_well, diagnosis.trial.exit_code) == (False, 8)


def test_a_store_is_not_rebuilt_if_the_others_have_everything() -> None:
    diagnosis, tried = run([store(1, needs_rebuild=True), store(2), store(3)], published())
    assert not tried[0].rebuilds
    assert diagnosis.notes == (
        "the command leaves out tikv1, because it adds nothing to the other stores",
    )


def test_a_quorum_that_damage_has_cost_is_reported_as_uncertain_keys() -> None:
    stores = [store(1, error="unreadable", ident=None), store(2, has_peers=True)]
    diagnosis, _ = run(stores, published(minority=(4,)), published(uncertain=SOME_KEYS))
    assert diagnosis.rescue is not None
    assert (diagnosis.rescue.skips_damaged, diagnosis.rescue.allows_minority) == (True, False)
    assert diagnosis.trial.exit_code == 8


def test_allow_minority_is_added_only_after_a_refusal() -> None:
    refused = Trial(error="no Raft quorum", minority=(4,))
    diagnosis, tried = run([store(1), store(2)], refused, published(minority=(4,)))
    assert [each.allows_minority for each in tried] == [False, True]
    assert (diagnosis.is_well, diagnosis.trial.exit_code) == (False, 7)


def test_the_locks_of_a_running_store_are_waited_for_instead_of_skipped() -> None:
    locked = published(errors=(RangeError(1, b"", b"", "key_is_locked", "locked"),))
    locked.error = "locked"
    diagnosis, _ = run([store(1, is_running=True)], locked)
    assert diagnosis.rescue is not None
    assert (diagnosis.rescue.waits_for_locks, diagnosis.rescue.skips_damaged) == (True, False)


def test_a_host_that_is_down_is_no_reason_to_skip_locked_keys() -> None:
    locked = published(errors=(RangeError(1, b"", b"", "key_is_locked", "locked"),))
    locked.error, locked.minority = "locked", (1,)
    omitting = published(lost=(UncoveredKeys(KeyRange(b"a", b"b"), 1, "locked"),))
    diagnosis, _ = run([store(1, is_running=True), store(2, error="down")], locked, omitting)
    assert (diagnosis.rescue.skips_damaged, diagnosis.trial.lost) == (False, ())


def test_stores_that_cannot_be_read_together_are_tried_alone() -> None:
    failed = Trial(error="no")
    diagnosis, _ = run([store(1), store(2)], failed, failed, published())
    assert diagnosis.rescue is not None
    assert diagnosis.rescue.stores == (store(2),)
    assert not diagnosis.is_well


@pytest.mark.parametrize(("total_kvs", "rebuilds"), [(5, False), (6, True)])
def test_lost_records_lead_to_a_rebuild_only_if_it_saves_more(
    total_kvs: int, rebuilds: bool
) -> None:
    stores = [store(1, damage=("x",), has_lost_records=True)]
    wider = published(uncertain=SOME_KEYS, total_kvs=total_kvs)
    diagnosis, tried = run(stores, published(lost=SOME_KEYS), wider)
    assert [each.rebuilds for each in tried] == [False, True]
    assert diagnosis.rescue is not None
    assert (diagnosis.rescue.rebuilds, diagnosis.trial.total_kvs) == (rebuilds, total_kvs)
    assert len(diagnosis.notes) == rebuilds


def test_a_backup_without_any_key_is_not_recommended() -> None:
    diagnosis, _ = run([store(1, damage=("x",))], published(lost=SOME_KEYS, total_kvs=0))
    assert (diagnosis.rescue, diagnosis.reason) == (None, "no key is readable: a block is corrupt")


@pytest.mark.parametrize(
    ("ident", "reason"),
    [(StoreIdent(8, 2), "different clusters (7, 8)"), (StoreIdent(7, 1), "specified twice")],
)
def test_the_user_must_choose_between_conflicting_stores(ident: StoreIdent, reason: str) -> None:
    diagnosis, _ = run([store(1), store(2, ident=ident)])
    assert diagnosis.rescue is None
    assert reason in diagnosis.reason
