"""Lower the constants that the environment names, while their modules are imported.

Python runs this file at its start if this directory is in PYTHONPATH. A constant is lowered as it
is assigned, so default arguments, derived constants and importers all get the new value.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

VARIABLE = "TESTS_BATCH_SIZES"
"""Holds a JSON object with the greatest value of each constant, by its full name."""

_SIZES: dict[str, int] = json.loads(os.environ.get(VARIABLE, "{}"))
_MODULES = {name.rpartition(".")[0] for name in _SIZES}


class _Assignments:
    """The namespace of a module's top-level statements, which writes through to the module."""

    def __init__(self, module: ModuleType) -> None:
        self._prefix, self._names = f"{module.__name__}.", vars(module)

    def __getitem__(self, name: str) -> Any:
        return self._names[name]

    def __setitem__(self, name: str, value: Any) -> None:
        size = _SIZES.get(self._prefix + name)
        self._names[name] = value if size is None else min(value, size)

    def __delitem__(self, name: str) -> None:
        del self._names[name]


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        exec(self.get_code(module.__name__), vars(module), _Assignments(module))


class _Finder:
    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, _: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in _MODULES else None
        if spec is not None:
            spec.loader = _Loader(name, spec.origin)
        return spec


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _Finder)
