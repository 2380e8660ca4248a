"""Import bkctl's modules into the fork server; see `tests.support.forked`."""

from __future__ import annotations

import gc
import importlib
import pkgutil

import bkctl

gc.disable()
for _module in pkgutil.walk_packages(bkctl.__path__, "bkctl."):
    # Dask and gRPC are slow to import, and few tests need them.
    if not _module.name.startswith(("bkctl.remote.dask", "bkctl.codec.proto", "bkctl.__main__")):
        importlib.import_module(_module.name)

# Keep the children from scanning these objects, as `bkctl.process.processes` does before a fork.
gc.freeze()
gc.enable()
