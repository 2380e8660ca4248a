"""TiDB's placement policies, and the PD placement rules that they stand for.

A policy is stored in TiDB's meta keys. It takes effect only through the rule groups that TiDB
sends to PD when a DDL statement uses it: one group, `TiDB_DDL_<id>`, for each table or partition
that refers to the policy. Source: TiDB's ddl/placement package.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct, structs

from bkctl.codec.memcomparable import encode
from bkctl.tidb.schema.ddl import quoted, string_literal
from bkctl.tidb.schema.table_info import Name
from bkctl.tidb.tablecodec import table_prefix
from bkctl.user_data import private

_LEADER, _VOTER, _FOLLOWER, _LEARNER = "leader", "voter", "follower", "learner"
_DEFAULT_FOLLOWERS = 2
_TABLE_INDEX, _PARTITION_INDEX = 40, 80
_EXCLUSIVE_LABELS = ("engine", "exclusive")

# Constraints are YAML. These patterns cover its flow style without escapes or comments.
_SCALAR = r"""(?:"[^"\\\n]*"|'[^'\n]*'|[\w+-][\w+=./$-]*)"""
_LIST = re.compile(rf"\[\s*(?:{_SCALAR}\s*(?:,\s*|(?=\])))*\]")
_ENTRY = rf"({_SCALAR})\s*(?:(?<=[\"']):\s*|:\s+)([1-9][0-9]{{0,8}})"
_DICTIONARY = re.compile(rf"\{{\s*(?:{_ENTRY}\s*(?:,\s*|(?=\}})))*\}}")
_CONSTRAINT = re.compile(r"([+-])([^=]+)=([^=]+)")


class UnsupportedPolicyError(ValueError):
    """An error raised when bkctl cannot reliably convert a placement policy to PD's rules.

    The message gives the reason.
    """


class PlacementPolicy(Struct, frozen=True):
    """A placement policy as TiDB stores it (PolicyInfo).

    The fields after `state` are the options of CREATE PLACEMENT POLICY.
    """

    id: int
    name: Name
    state: int
    primary_region: str = ""
    regions: str = ""
    schedule: str = ""
    constraints: str = ""
    leader_constraints: str = ""
    voters: int = 0
    voter_constraints: str = ""
    followers: int = 0
    follower_constraints: str = ""
    learners: int = 0
    learner_constraints: str = ""
    survival_preferences: str = ""

    def alter_statement(self) -> str:
        """Return SQL that makes TiDB resend the policy's rules to PD, without changing them."""
        # The statement needs at least one option, and an empty string is the same as none.
        listed = " ".join(self._options()) or "REGIONS=''"
        return f"ALTER PLACEMENT POLICY {quoted(self.name.text)} {listed};"

    def create_statement(self) -> str:
        """Return SQL that creates the placement policy, in a comment that only TiDB executes."""
        return " ".join(("/*T![placement]", self._creation, *self._options(), "*/"))

    def plain_create_statement(self) -> str:
        """Return SQL that creates the placement policy, without a comment that a client removes."""
        return " ".join((self._creation, *(self._options() or ["REGIONS=''"])))

    @property
    def _creation(self) -> str:
        return f"CREATE PLACEMENT POLICY IF NOT EXISTS {quoted(self.name.text)}"

    def _options(self) -> list[str]:
        return [
            f"{option.upper()}={string_literal(value) if isinstance(value, str) else value}"
            for option, value in structs.asdict(self).items()
            if value and option not in ("id", "name", "state")
        ]


class LabelConstraint(Struct, frozen=True, order=True):
    """A condition on a store label in a PD placement rule.

    The value of the label `key` must be (`in`) or must not be (`notIn`) one of `values`.
    """

    key: str
    op: str
    values: tuple[str, ...]

    def __str__(self) -> str:
        return f"{'+' if self.op == 'in' else '-'}{self.key}={'|'.join(self.values)}"


class Rule(Struct, frozen=True):
    """A PD placement rule: `count` replicas with one role, on stores that meet all constraints."""

    role: str
    count: int
    constraints: tuple[LabelConstraint, ...] = ()
    location_labels: tuple[str, ...] = ()

    def matches(self, store_labels: Mapping[str, str]) -> bool:
        """Return whether PD may place a replica of this rule on a store with these labels."""
        named = {each.key for each in self.constraints}
        for key in store_labels:
            if (key.startswith("$") or key in _EXCLUSIVE_LABELS) and key not in named:
                return False
        labels = {key.lower(): value for key, value in store_labels.items()}
        return all(
            (labels.get(each.key.lower()) in each.values) == (each.op == "in")
            for each in self.constraints
        )


def derive_rules(policy: PlacementPolicy) -> tuple[Rule, ...]:
    """Return the PD placement rules that TiDB derives from a placement policy.

    Raise UnsupportedPolicyError if bkctl cannot derive them with certainty.
    """
    uses_constraints = (
        policy.constraints
        or policy.leader_constraints
        or policy.follower_constraints
        or policy.learner_constraints
        or policy.learners
    )
    rules = _constraint_rules(policy) if uses_constraints else _region_rules(policy)
    labels = tuple(_parse_list(policy.survival_preferences))
    return tuple(structs.replace(rule, location_labels=labels) for rule in _merge(list(rules)))


def build_rule_group(
    rules: Sequence[Rule], physical_ids: Sequence[int], *, is_partition: bool
) -> dict[str, object]:
    """Return the rule group of a table or partition as a document for PD's HTTP API.

    For a table, `physical_ids` are its own ID followed by those of its partitions.
    """
    group_id = f"TiDB_DDL_{physical_ids[0]}"
    documents = []
    for position, physical_id in enumerate(physical_ids):
        kind = "partition" if is_partition or position else "table"
        documents += [
            {
                "group_id": group_id,
                "id": f"{kind}_rule_{physical_id}_{number}",
                "index": _PARTITION_INDEX if position else _TABLE_INDEX,
                "start_key": encode(table_prefix(physical_id)).hex(),
                "end_key": encode(table_prefix(physical_id + 1)).hex(),
                "role": rule.role,
                "count": rule.count,
                "label_constraints": [structs.asdict(each) for each in rule.constraints],
                "location_labels": rule.location_labels,
            }
            for number, rule in enumerate(rules)
        ]
    return {
        "group_id": group_id,
        "group_index": _PARTITION_INDEX if is_partition else _TABLE_INDEX,
        "group_override": True,
        "rules": documents,
    }


def _region_rules(policy: PlacementPolicy) -> Iterator[Rule]:
    """Yield the rules for the options PRIMARY_REGION, REGIONS, SCHEDULE and FOLLOWERS."""
    replicas = 1 + (policy.followers or _DEFAULT_FOLLOWERS)
    primary, listed = policy.primary_region.strip(), policy.regions.strip()
    if not primary and not listed:
        yield Rule(_VOTER, replicas)
        return
    regions = sorted(each.strip() for each in listed.split(","))
    if primary not in regions:
        raise UnsupportedPolicyError(
            "the policy's PRIMARY_REGION is not one of its REGIONS, so bkctl cannot derive "
            "PD placement rules from it"
        )
    schedule = policy.schedule.lower()
    if schedule in ("", "even"):
        in_primary = -(-replicas // len(regions))
    elif schedule == "majority_in_primary":
        in_primary = replicas // 2 + 1
    else:
        raise UnsupportedPolicyError(
            f"bkctl does not know the schedule {private(repr(policy.schedule))} in the policy's "
            "SCHEDULE option"
        )
    regions.remove(primary)
    at_home = (LabelConstraint("region", "in", (primary,)),)
    elsewhere = (LabelConstraint("region", "in", tuple(regions)),) if regions else ()
    yield Rule(_LEADER, 1, at_home)
    yield Rule(_VOTER, in_primary - 1, at_home)
    yield Rule(_VOTER, replicas - in_primary, elsewhere)


def _constraint_rules(policy: PlacementPolicy) -> Iterator[Rule]:
    """Yield the PD placement rules for CONSTRAINTS, LEADER_CONSTRAINTS and similar policy options.

    CONSTRAINTS has two forms. A list, such as `[+disk=ssd]`, applies to every replica. A
    dictionary, such as `{+zone=a: 2, +zone=b: 1}`, says how many voters to place where. With a
    dictionary, the leader and the followers get rules only if LEADER_CONSTRAINTS or
    FOLLOWER_CONSTRAINTS is set.
    """
    is_dictionary = _is_dictionary(policy.constraints)
    voters = _role_rules(_VOTER, 0, policy.constraints, []) if is_dictionary else []
    common = [] if is_dictionary else _parse_list(policy.constraints)
    yield from voters
    if not voters or policy.leader_constraints:
        yield Rule(_LEADER, 1, _parse_constraints(_parse_list(policy.leader_constraints) + common))
    if not voters or policy.follower_constraints:
        followers = policy.followers or _DEFAULT_FOLLOWERS
        yield from _role_rules(_VOTER, followers, policy.follower_constraints, common)
    yield from _role_rules(_LEARNER, policy.learners, policy.learner_constraints, common)


def _role_rules(role: str, count: int, text: str, common: list[str]) -> list[Rule]:
    """Return the PD placement rules for the replicas of one role, such as voter or learner.

    `text` has the role's label constraints in YAML, and `common` has the constraints for all roles.
    A YAML list gives one rule for `count` replicas. A YAML dictionary gives one rule per entry.
    """
    if not _is_dictionary(text):
        return [Rule(role, count, _parse_constraints(_parse_list(text) + common))]
    if not _DICTIONARY.fullmatch(text.strip()):
        raise _unsupported_syntax(text)
    rules = []
    for key, replicas in re.findall(_ENTRY, text):
        labels = _unquote(key).split(",")
        own_role = _FOLLOWER if role == _VOTER and "#evict-leader" in labels else role
        labels = [each for each in labels if each != "#evict-leader"]
        rules.append(Rule(own_role, int(replicas), _parse_constraints(labels + common)))
    return rules


def _merge(rules: Sequence[Rule]) -> list[Rule]:
    """Simplify a list of PD placement rules.

    Rules for zero replicas are dropped, and rules with the same role and constraints are combined.
    If the leader and all voters have the same constraints, it does not matter which of them leads.
    The leader and follower rules with those constraints then become voter rules.
    """
    rules = [rule for rule in rules if rule.count > 0]
    may_lead = {frozenset(rule.constraints) for rule in rules if rule.role in (_LEADER, _VOTER)}
    if len(may_lead) == 1:
        roles = {rule.role for rule in rules if frozenset(rule.constraints) in may_lead}
        if _LEADER in roles and len(roles) > 1:
            rules = [
                structs.replace(rule, role=_VOTER)
                if rule.role != _LEARNER and frozenset(rule.constraints) in may_lead
                else rule
                for rule in rules
            ]
    counts: Counter[tuple[str, tuple[LabelConstraint, ...]]] = Counter()
    for rule in rules:
        counts[rule.role, tuple(sorted(rule.constraints))] += rule.count
    return [Rule(role, count, constraints) for (role, constraints), count in counts.items()]


def _parse_constraints(labels: Sequence[str]) -> tuple[LabelConstraint, ...]:
    """Parse constraints such as `+disk=ssd`, and drop repeated ones."""
    constraints = []
    for label in labels:
        match = _CONSTRAINT.fullmatch(label.strip())
        if match is None:
            raise _unsupported_syntax(label)
        sign, key, values = (part.strip() for part in match.groups())
        op = "in" if sign == "+" else "notIn"
        constraints.append(LabelConstraint(key, op, tuple(values.split(","))))
    return tuple(dict.fromkeys(constraints))


def _is_dictionary(text: str) -> bool:
    return text.lstrip().startswith("{")


def _parse_list(text: str) -> list[str]:
    """Parse a YAML list such as `[+disk=ssd, -zone=a]` into its items; empty text has none."""
    if text.strip() and not _LIST.fullmatch(text.strip()):
        raise _unsupported_syntax(text)
    return [_unquote(item) for item in re.findall(_SCALAR, text)]


def _unquote(scalar: str) -> str:
    return scalar[1:-1] if scalar[0] in "\"'" else scalar


def _unsupported_syntax(constraint_text: str) -> UnsupportedPolicyError:
    return UnsupportedPolicyError(
        f"bkctl does not support the syntax of {private(repr(constraint_text))} in the placement "
        "policy"
    )
