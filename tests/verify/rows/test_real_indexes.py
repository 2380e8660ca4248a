"""`verify --level rows` finds seeded faults in each kind of index that a real TiDB has written."""

import itertools
import random

import pytest

from tests.support.console import bkctl
from tests.support.oracles import require_shared
from tests.support.row_faults import FAULTS, KINDS, inject, real_tables, write_archive
from tests.support.soak import rounds, some

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]


def verify(storage, *words):
    return bkctl("verify", *words, "--storage", storage, "--level", "rows", "--jobs", 1, "--json")


@pytest.mark.parametrize("name", some("shop", soak=("tidb85",)))
def test_each_fault_is_found_with_its_index_and_row(tmp_path, name):
    tables = real_tables(tmp_path, name)
    cases = itertools.cycle(itertools.product(FAULTS, KINDS))
    count, kinds = rounds(len(KINDS), 280), set()
    # Without the soak, a step of 11 takes each kind once, and every fault.
    for seed, (fault, kind) in zip(
        range(count), itertools.islice(cases, 0, None, 11), strict=False
    ):
        made = inject(tables, kind, fault, random.Random(seed))
        if made is None:
            continue
        kinds.add(kind)
        case = f"seed {seed}: {fault} in {kind} index {made.index} of {made.table.name}"
        print(case)
        done = verify(write_archive(tmp_path / str(seed), made.table, made.pairs))
        assert (done.code, done.document["status"]) == (5, "inconsistent"), case
        check = done.document["row_check"]
        assert not check["undecodable"], case
        named = {
            (each["table"], each["index"], bytes.fromhex(example["row_key"]))
            for each in check["mismatches"]
            for example in each["examples"]
        }
        assert (made.table.name, made.index, made.row_key) in named, case
        assert {row_key for *_, row_key in named} <= made.involved, case
        assert made.is_in_row or {each["index"] for each in check["mismatches"]} == {made.index}, (
            case
        )
    assert len(kinds) >= len(KINDS) - rounds(2, 0)


def test_a_counter_that_br_copied_from_the_wrong_database_is_only_a_notice():
    done = verify(require_shared() / "br85", "shop-inc")
    assert (done.code, done.document["status"]) == (0, "ok")
    (stale,) = done.document["row_check"]["stale_counters"]
    assert (stale["table"], stale["next_value"], stale["highest"]) == ("moved_one", 1, 20003)
