"""Findings of corruption in a repository."""

from bkctl.repository.catalog.checks import (
    FindingKind,
    OpenFinding,
)

ROWS = OpenFinding(FindingKind.ROWS, "rows differ")


def corrupt(name, **more):
    return OpenFinding(FindingKind.FILES, f"{name} is corrupt", 5.0, name, **more)
