"""List the findings of a log's verification."""

from __future__ import annotations

from tests.support.console import bkctl


def codes(folder, *options) -> list[int]:
    levels = ("size", "sha256", "deep")
    return [bkctl("verify", "--log", folder, "--level", each, *options).code for each in levels]
