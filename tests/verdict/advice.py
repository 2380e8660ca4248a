"""Read the commands that a refusal advises, and check that the first one destroys nothing."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence

PREVIEW = "To preview the next command"
_OVERWRITING = {"--as-new", "--apply", "--replace", "--into-nonempty", "--update", "--overwrite"}


def checked_advice(typed: Sequence[object], stderr: str) -> list[tuple[str, list[str]]]:
    """Return the purpose and the arguments of each command that is advised after `typed`."""
    found = re.findall(r"^bkctl: (.*?), run: bkctl (.*)", stderr, re.MULTILINE)
    assert len(found) == stderr.count(", run: bkctl "), stderr
    advice = [(purpose, shlex.split(command)) for purpose, command in found]
    destroys = [", which destroys " in purpose for purpose, _ in advice]
    assert destroys == sorted(destroys), stderr
    assert not any(destroys[:1]), stderr
    for (_, words), is_marked in zip(advice, destroys, strict=True):
        overwrites = set() if "--dry-run" in words else _OVERWRITING & set(words)
        if "--skip-damaged" in words:  # The range has only what the failed restore has loaded.
            overwrites -= {"--into-nonempty"}
        # Nobody has asked to overwrite live rows with data that a check has found wrong.
        asked = set() if "findings" in words and "findings" not in typed else set(typed)
        assert is_marked or overwrites <= asked, stderr
    return advice
