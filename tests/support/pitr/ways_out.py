"""Run the command that a refusal prints."""

import shlex

from tests.support.console import bkctl


def follow(refused, code: int):
    assert refused.code == code, refused.stderr
    outcome = bkctl(*shlex.split(refused.stderr.rpartition("run: bkctl ")[2]))
    assert outcome.code == 8, outcome.stderr
    return outcome
