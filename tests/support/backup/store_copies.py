"""Copy a store for a test that changes it."""

from __future__ import annotations

import shutil
from pathlib import Path

from tests.support.generated_stores import generated_stores


def copy(name: str, tmp_path: Path) -> Path:
    stores = generated_stores()
    target = tmp_path / name
    shutil.copytree(stores / name, target)
    for path in (target, *target.iterdir()):
        path.chmod(0o755 if path.is_dir() else 0o644)
    shutil.copy(stores / f"{name}.regions.json", tmp_path)
    return target
