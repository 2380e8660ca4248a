"""Test selecting a keyspace by ID or name with --keyspace."""

from __future__ import annotations

import pytest

from tests.clients.fake_pd import answering, fake_pd
from tests.conftest import SampleStore
from tests.support.console import Outcome, bkctl


def plan(store: SampleStore, *arguments: object) -> Outcome:
    return bkctl(
        "ranges", "--db", store.path, "--region-map", "none", "--raw", "--json", *arguments
    )


def test_a_keyspace_name_works_like_its_id(sample_store: SampleStore) -> None:
    by_id = plan(sample_store, "--keyspace", 66)
    assert by_id.code == 0
    with fake_pd(answering(b'{"id": 66, "name": "orders"}')) as pd:
        by_name = plan(sample_store, "--keyspace", "orders", "--pd", pd.address)
    assert (by_name.code, by_name.document) == (0, by_id.document)
    (planned,) = by_id.document["ranges"]
    assert (planned["start_key"], planned["end_key"]) == ("72000042", "72000043")


@pytest.mark.parametrize(
    ("keyspace", "says"),
    [
        ("orders", "is a name, which only PD can resolve; specify --pd URL, or the keyspace ID"),
        ("16777216", "ID must be from 0 to 16777215"),
        ("-1", "ID must be from 0 to 16777215"),
        ("9" * 10_000, "ID must be from 0 to 16777215"),
    ],
)
def test_an_unresolvable_keyspace_is_refused(
    sample_store: SampleStore, keyspace: str, says: str
) -> None:
    outcome = plan(sample_store, f"--keyspace={keyspace}")
    assert outcome.code == 2
    assert says in outcome.stderr
    assert outcome.stderr.count("\n") == 1


def test_gc_safe_point_is_allowed_with_pd_for_a_keyspace_name(sample_store: SampleStore) -> None:
    with fake_pd(answering(b'{"id": 66, "name": "orders"}')) as pd:
        arguments = (
            *("backup", "--db", sample_store.path, "--region-map", "none", "--raw"),
            *("--storage", "noop://", "--keyspace", "orders", "--pd", pd.address),
        )
        assert bkctl(*arguments, "--gc-safe-point", 5).code == 0
        assert pd.paths == ["/pd/api/v2/keyspaces/orders"]
