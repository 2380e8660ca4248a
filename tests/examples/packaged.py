"""A smoke test that checks that a packaged bkctl is complete."""

from __future__ import annotations

from pathlib import Path


def there_and_back(store: Path, repository: Path, target: str) -> list[list[str]]:
    """Return the arguments of three commands that back up a store, verify it and restore it."""
    storage = ["--storage", f"local://{repository}"]
    return [
        ["backup", "--db", str(store), "--region-map", "store", *storage, "--jobs", "2"],
        ["verify", *storage, "--level", "deep"],
        ["restore", "latest", *storage, "--to", target],
    ]
