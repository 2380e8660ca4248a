"""There are no import cycles, not even among imports that are used only for type checking."""

from __future__ import annotations

from graphlib import TopologicalSorter

import grimp


def test_no_modules_import_each_other_in_a_cycle() -> None:
    graph = grimp.build_graph("bkctl", exclude_type_checking_imports=False, cache_dir=None)
    imported = {m: graph.find_modules_directly_imported_by(m) for m in graph.modules}
    assert len(imported) > 200
    TopologicalSorter(imported).prepare()


def test_no_packages_import_each_other_in_a_cycle() -> None:
    graph = grimp.build_graph("bkctl", exclude_type_checking_imports=False, cache_dir=None)
    packages: dict[str, set[str]] = {}
    for module in graph.modules - {"bkctl"}:
        package = _package(module)
        others = {_package(other) for other in graph.find_modules_directly_imported_by(module)}
        packages.setdefault(package, set()).update(others - {package, "bkctl"})
    assert {"backup", "store", "process"} <= set(packages)
    TopologicalSorter(packages).prepare()


def _package(module: str) -> str:
    return module.split(".")[1] if "." in module else module
