"""Tests that docs/reference.md matches the program's help output."""

from __future__ import annotations

from tests.docs.reference import PAGE, reference


def test_the_reference_is_up_to_date() -> None:
    assert PAGE.read_text("utf-8") == reference(), "run `make reference`"


def test_the_reference_has_every_kind_of_entry() -> None:
    page = reference()
    for told in (
        "## bkctl prune\n",
        "| `--keep-last N` | Keep the N newest backups. Minimum value: 1. |",
        "| `--leftovers-after SPAN` | Remove unfinished backups that have not changed for this "
        "long. Until then, they can be resumed. Default: `7d`. |",
        "bkctl prune --storage 'gcs://bucket/backups' --keep-last 3 --keep-within 30d\n",
        "- `129`, `130`, `143`: interrupted\n",
        "- `7`: finished, but some Regions had no Raft quorum\n",
    ):
        assert told in page
