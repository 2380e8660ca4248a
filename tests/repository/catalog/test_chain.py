"""Backup chains: which backup depends on which, and which one a name or a time selects."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import structs

from bkctl.errors import UsageError
from bkctl.repository.backup_dir.report import KeyRange
from bkctl.repository.catalog.chain import ChainNode
from bkctl.repository.catalog.entries.claim import Claim
from bkctl.repository.catalog.entries.summary import BackupFacts, BackupState, BackupSummary
from bkctl.repository.catalog.listing import Catalog
from bkctl.storage.base import DeniedError

WHOLE = KeyRange(b"", b"")


def backup(name: str, start_ts: int, end_ts: int, **other: object) -> BackupSummary:
    facts = BackupFacts("txn", start_ts, end_ts, store_id=1, cluster_id=7, window=WHOLE)
    summary = BackupSummary(name, BackupState.COMPLETE, "", None, facts, created=float(end_ts))
    about = {field.name for field in structs.fields(BackupFacts)}
    facts_given = {key: value for key, value in other.items() if key in about}
    rest = {key: value for key, value in other.items() if key not in about}
    changed = structs.replace(facts, **facts_given)
    return structs.replace(summary, facts=changed, **rest)


def catalog(*backups: BackupSummary) -> Catalog:
    return Catalog.of("local:///r", backups)


def names(backups: list[BackupSummary]) -> list[str]:
    return [backup.name for backup in backups]


def drawn(nodes: tuple[ChainNode, ...]) -> list[object]:
    return [(node.backup.name, drawn(node.children)) for node in nodes]


FULL = backup("full", 0, 10)
ONE = backup("one", 10, 20)
TWO = backup("two", 20, 30)


def test_a_chain_is_the_full_backup_and_its_incrementals_in_order() -> None:
    repository = catalog(TWO, FULL, ONE)
    assert drawn(repository.chains.roots) == [("full", [("one", [("two", [])])])]
    assert names(repository.resolve()) == ["full", "one", "two"]
    assert names(repository.resolve("one")) == ["full", "one"]
    assert names(repository.resolve("full")) == ["full"]


def test_a_copy_does_not_replace_the_recorded_base() -> None:
    copied = backup("full-save", 0, 10, same_as=("full",))
    incremental = backup("one", 10, 20, base="full", base_end_ts=10)
    assert names(catalog(FULL, copied, incremental).resolve("one")) == ["full", "one"]


def test_a_new_backup_with_the_name_of_the_base_is_not_the_base() -> None:
    incremental = backup("one", 10, 20, base="full", base_end_ts=10, base_sha256=b"then")
    same, other = (backup("full", 0, 10, sha256=sha256) for sha256 in (b"then", b"now"))
    merged = backup("merged", 0, 10, sha256=b"made", same_as=("full",), is_merged=True)
    for base in (same, merged):
        assert names(catalog(base, incremental).resolve("one")) == [base.name, "one"]
    of_other = structs.replace(merged, facts=structs.replace(merged.facts, merged_sha256=b"now"))
    for base in (other, of_other):
        with pytest.raises(UsageError, match=r"needs the base backup full .*is a different one"):
            catalog(other, base, incremental).resolve("one")


def test_a_rawkv_backup_depends_on_its_recorded_base() -> None:
    """Of those with one end the preferred one is that made last; here it has other pairs."""
    full, other, merged = (
        backup(name, 0, 10, mode="raw", cf="default", created=created, same_as=same_as)
        for name, created, same_as in (("a", 1.0, ()), ("b", 3.0, ()), ("m", 2.0, ("a",)))
    )
    incremental = backup("i", 10, 20, mode="raw", cf="default", base="a", api_version=0)
    assert names(catalog(full, other, incremental).resolve("i")) == ["a", "i"]
    assert names(catalog(full, other, merged, incremental).resolve("i")) == ["m", "i"]
    with pytest.raises(UsageError, match="needs the base backup a, which is missing"):
        catalog(other, incremental).resolve("i")


def test_a_rawkv_base_has_the_same_column_family() -> None:
    full = backup("a", 0, 10, mode="raw", cf="default")
    other = backup("b", 0, 10, mode="raw", cf="write")
    incremental = backup("i", 10, 20, mode="raw", cf="")
    assert names(catalog(full, other, incremental).resolve("i")) == ["a", "i"]


def test_several_incremental_backups_may_share_a_base() -> None:
    branch = backup("branch", 10, 40)
    repository = catalog(FULL, ONE, TWO, branch)
    assert drawn(repository.chains.roots) == [("full", [("one", [("two", [])]), ("branch", [])])]
    assert names(repository.resolve("latest")) == ["full", "branch"]


def test_an_incremental_without_its_base_is_an_orphan() -> None:
    repository = catalog(FULL, TWO, backup("three", 30, 40))
    assert repository.chains.is_orphan(TWO)
    assert not repository.chains.is_orphan(FULL)
    assert drawn(repository.chains.roots) == [("full", []), ("two", [("three", [])])]
    with pytest.raises(UsageError, match="three needs the base backup that ends at 20"):
        repository.resolve("three")


@pytest.mark.parametrize(
    "other",
    [
        {"store_id": 2},
        {"cluster_id": 8},
        {"mode": "raw"},
        {"window": KeyRange(b"a", b"b")},
        {"state": BackupState.UNFINISHED},
    ],
)
def test_a_base_is_of_the_same_data_and_finished(other: dict[str, object]) -> None:
    base = backup("base", 0, 10, **other)
    assert catalog(base, ONE).chains.is_orphan(ONE)


@pytest.mark.parametrize("unknown", [{"store_id": None}, {"cluster_id": None}, {"window": None}])
def test_unknown_properties_do_not_rule_out_a_base(unknown: dict[str, object]) -> None:
    base = backup("base", 0, 10, **unknown)
    assert names(catalog(base, ONE).resolve("one")) == ["base", "one"]


def test_a_valid_full_backup_is_the_preferred_base() -> None:
    again = backup("again", 0, 20, created=1.0)
    assert names(catalog(FULL, ONE, TWO, again).resolve("two")) == ["again", "two"]
    broken = structs.replace(again, state=BackupState.DAMAGED)
    assert names(catalog(FULL, ONE, TWO, broken).resolve("two")) == ["full", "one", "two"]


def test_a_corrupt_base_stays_in_the_chain() -> None:
    broken = structs.replace(ONE, state=BackupState.DAMAGED)
    assert names(catalog(FULL, broken, TWO).resolve()) == ["full", "one", "two"]


def test_a_backup_that_ends_before_its_start_is_in_no_chain() -> None:
    turned = backup("turned", 30, 20)
    chains = catalog(FULL, ONE, TWO, turned).chains
    assert drawn(chains.roots) == [("full", [("one", [("two", [])])]), ("turned", [])]
    assert chains.is_orphan(turned)
    assert catalog(FULL, TWO, turned).chains.is_orphan(TWO)


def test_a_backup_of_an_empty_time_range_is_not_its_own_base() -> None:
    empty, again = backup("empty", 10, 10), backup("again", 10, 10)
    repository = catalog(FULL, empty, again, ONE)
    assert names(repository.resolve("empty")) == ["full", "empty"]
    assert names(repository.resolve("one")) == ["full", "one"]
    assert catalog(empty, again).chains.is_orphan(again)


@pytest.mark.parametrize(
    ("at", "chain"), [(10, ["full"]), (19, ["full"]), (20, ["full", "one"]), (99, ["full", "one"])]
)
def test_a_time_means_the_newest_backup_that_ends_by_then(at: int, chain: list[str]) -> None:
    assert names(catalog(FULL, ONE).resolve(at=at)) == chain


def test_a_time_before_the_first_backup_is_refused() -> None:
    with pytest.raises(UsageError, match="the earliest ends at 10"):
        catalog(FULL, ONE).resolve(at=9)


def test_latest_skips_incomplete_backups() -> None:
    unfinished = backup("unfinished", 0, 50, state=BackupState.UNFINISHED)
    broken = backup("broken", 0, 60, state=BackupState.DAMAGED)
    assert names(catalog(FULL, unfinished, broken).resolve("latest")) == ["full"]


def test_latest_prefers_a_restorable_backup_on_a_tie() -> None:
    orphan = backup("zz", 25, 30)
    assert names(catalog(FULL, ONE, TWO, orphan).resolve()) == ["full", "one", "two"]


def test_latest_is_ambiguous_with_backups_of_several_stores() -> None:
    repository = catalog(FULL, backup("other", 0, 20, store_id=2))
    with pytest.raises(UsageError, match="several stores"):
        repository.resolve()
    assert names(repository.resolve("other")) == ["other"]


def test_a_confirmed_backup_of_a_later_store_is_the_latest() -> None:
    successor = backup("other", 0, 15, store_id=2, confirmed=1.0)
    assert names(catalog(FULL, successor).resolve()) == ["other"]
    lacking = backup("other", 0, 15, store_id=2, confirmed=1.0, through=0)
    assert names(catalog(FULL, lacking).resolve()) == ["full"]
    in_turns = ONE, backup("next", 15, 25, store_id=2, confirmed=1.0)
    with pytest.raises(UsageError, match="several stores"):
        catalog(FULL, successor, *in_turns).resolve()


def test_a_store_id_selects_the_latest_backup_of_that_store() -> None:
    other, later = backup("other", 0, 15, store_id=2), backup("later", 0, 40, store_id=3)
    repository = catalog(FULL, ONE, other, later)
    assert names(repository.resolve(store_id=1)) == ["full", "one"]
    assert names(repository.resolve(store_id=2)) == ["other"]
    assert names(repository.resolve(at=30, store_id=1)) == ["full", "one"]
    assert names(repository.resolve("later", store_id=1)) == ["later"]
    with pytest.raises(UsageError, match="of store 9; it has backups of stores 1, 2, 3"):
        repository.resolve(store_id=9)
    with pytest.raises(UsageError, match="with --store-id, or by its name"):
        repository.resolve()


def test_a_store_id_shared_by_clusters_requires_a_backup_name() -> None:
    repository = catalog(FULL, backup("other", 0, 20, cluster_id=8), backup("later", 0, 30))
    with pytest.raises(UsageError, match="choose one by its name"):
        repository.resolve(store_id=1)


def test_latest_follows_a_replaced_cluster_with_a_warning() -> None:
    repository = catalog(FULL, successor := backup("other", 0, 20, cluster_id=8))
    assert repository.resolve() == [successor]
    assert f"specify {FULL.name}" in str(repository.choice_warnings(successor)[0])


def test_the_catalog_of_one_store_includes_all_base_backups() -> None:
    base = backup("base", 0, 10, store_id=None)
    repository = catalog(base, ONE, backup("other", 0, 20, store_id=2)).of_store(1)
    assert [each.name for each in repository.backups] == ["base", "one"]
    assert not repository.chains.is_orphan(ONE)


def test_unknown_names_are_rejected_with_a_hint() -> None:
    repository = catalog(FULL, ONE)
    with pytest.raises(UsageError, match="did you mean full"):
        repository.resolve("ful")
    with pytest.raises(UsageError, match="bkctl list"):
        repository.resolve("q")
    with pytest.raises(UsageError, match="no complete backup"):
        catalog().resolve()


def test_an_unfinished_backup_is_refused_and_its_owner_named() -> None:
    mine = backup(
        "mine", 0, 5, state=BackupState.UNFINISHED, claim=Claim("box", 42, "2026-11-23T10:00:00Z")
    )
    with pytest.raises(UsageError, match="host box, pid 42, since 2026"):
        catalog(mine).resolve("mine")
    assert catalog(mine).chains.look_up("mine") == mine


timestamps = st.integers(0, 6)


@st.composite
def repositories(draw: st.DrawFn) -> Catalog:
    windows = draw(st.lists(st.tuples(timestamps, timestamps), max_size=10))
    return catalog(
        *(
            backup(
                f"b{number}",
                min(window),
                max(window),
                store_id=draw(st.sampled_from([None, 1, 2])),
                state=draw(st.sampled_from(list(BackupState))),
            )
            for number, window in enumerate(windows)
        )
    )


def walked(nodes: tuple[ChainNode, ...]) -> Iterator[BackupSummary]:
    for node in nodes:
        yield node.backup
        yield from walked(node.children)


@pytest.mark.thorough
@given(repositories())
def test_every_backup_is_in_the_tree_once_and_no_chain_has_a_gap(repository: Catalog) -> None:
    chains = repository.chains
    assert sorted(names(list(walked(chains.roots)))) == names(list(repository.backups))
    for entry in repository.backups:
        if entry.state is BackupState.UNFINISHED or chains.is_orphan(entry):
            continue
        if any(each.state is BackupState.UNREADABLE for each in chains.ancestry(entry)):
            with pytest.raises(DeniedError):
                chains.chain_of(entry)
            continue
        line = chains.chain_of(entry)
        assert line[0].facts.start_ts == 0
        assert line[-1] == entry
        for before, after in itertools.pairwise(line):
            assert before.facts.end_ts == after.facts.start_ts
