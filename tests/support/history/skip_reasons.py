"""List the reasons for which an undo leaves rows alone."""

from __future__ import annotations


def reasons(plan):
    return {each.row: each.reason for each in plan.conflicts() if each.values}
