"""Findings of corruption in a repository."""

from bkctl.repository.catalog.checks import (
    FindingKind,
    OpenFinding,
)
from bkctl.user_data import private


def read_back(sentence: str) -> str:
    """Return a sentence as it is read from a stored file."""
    return private(sentence, has_keys=True)


ROWS = OpenFinding(FindingKind.ROWS, read_back("rows differ"))


def corrupt(name, **more):
    return OpenFinding(FindingKind.FILES, read_back(f"{name} is corrupt"), 5.0, name, **more)
