"""Placement policies become the rules that TiDB 8.5 sends to PD for them."""

from __future__ import annotations

from typing import Any

import pytest

from bkctl.tidb.schema.table_info import PUBLIC, Name
from bkctl.tidb.settings.placement_policies import (
    PlacementPolicy,
    UnsupportedPolicyError,
    derive_rules,
)


def policy(**options: Any) -> PlacementPolicy:
    return PlacementPolicy(1, Name("a`b"), PUBLIC, **options)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, ["voter 3"]),
        ({"followers": 4}, ["voter 5"]),
        ({"primary_region": "a", "regions": "a"}, ["voter 3 +region=a"]),
        (
            {"primary_region": "b", "regions": "c, b,a"},
            ["leader 1 +region=b", "voter 2 +region=a|c"],
        ),
        (
            {"primary_region": "a", "regions": "a,b", "followers": 4},
            ["leader 1 +region=a", "voter 2 +region=a", "voter 2 +region=b"],
        ),
        (
            {"primary_region": "a", "regions": "a,b,c", "schedule": "MAJORITY_IN_PRIMARY"},
            ["leader 1 +region=a", "voter 1 +region=a", "voter 1 +region=b|c"],
        ),
        ({"constraints": "[+disk=ssd, '-region=c']"}, ["voter 3 +disk=ssd -region=c"]),
        ({"learners": 1}, ["voter 3", "learner 1"]),
        (
            {"constraints": "[+disk=ssd]", "leader_constraints": '["+region=a",+disk=ssd]'},
            ["leader 1 +disk=ssd +region=a", "voter 2 +disk=ssd"],
        ),
        (
            {"constraints": '{+region=a: 2, "+region=b,#evict-leader":1}'},
            ["voter 2 +region=a", "follower 1 +region=b"],
        ),
        (
            {
                "leader_constraints": "[+region=a]",
                "follower_constraints": '{"+region=a": 1, "+region=b,#evict-leader": 1}',
                "learner_constraints": "{+region=c: 1}",
            },
            ["voter 2 +region=a", "follower 1 +region=b", "learner 1 +region=c"],
        ),
    ],
)
def test_policy_options_give_the_expected_pd_rules(
    options: dict[str, Any], expected: list[str]
) -> None:
    rules = derive_rules(policy(**options, survival_preferences="[region, zone]"))
    shown = [" ".join(map(str, (rule.role, rule.count, *rule.constraints))) for rule in rules]
    assert shown == expected
    assert {rule.location_labels for rule in rules} == {("region", "zone")}


@pytest.mark.parametrize(
    "text", ["- +a=b", "+a=b: 3", "{+a=b:3}", "{+a=b: 010}", '["+a=\\x62"]', "[+a=b] # c", "[a]"]
)
def test_unsupported_yaml_syntax_is_refused(text: str) -> None:
    with pytest.raises(UnsupportedPolicyError, match="does not support the syntax"):
        derive_rules(policy(constraints=text))


def test_a_store_with_an_exclusive_label_matches_only_rules_that_name_it() -> None:
    (rule,) = derive_rules(policy(constraints="[-zone=a]"))
    assert rule.matches({})
    assert not rule.matches({"Zone": "a"})
    assert not rule.matches({"engine": "tiflash"})


def test_the_statement_quotes_names_and_options() -> None:
    statement = policy(followers=2, constraints="['+a=b']").alter_statement()
    assert statement.replace("\\'", "''") == (
        "ALTER PLACEMENT POLICY `a``b` CONSTRAINTS='[''+a=b'']' FOLLOWERS=2;"
    )
