"""Read the YAML files of the examples."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest


def load_yaml(path: Path) -> list[Any]:
    yaml = pytest.importorskip("yaml", reason="PyYAML is not installed")
    return list(yaml.safe_load_all(path.read_text()))
