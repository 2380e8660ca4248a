"""What processes that tests start may need, loaded once: see `tests.support.forked`."""

from __future__ import annotations

import gc
import importlib
import pkgutil

import bkctl

gc.disable()
for _module in pkgutil.walk_packages(bkctl.__path__, "bkctl."):
    # Dask and gRPC are heavy, and few tests' business.
    if not _module.name.startswith(("bkctl.remote.dask", "bkctl.codec.proto", "bkctl.__main__")):
        importlib.import_module(_module.name)

# As in a process that is forked (`bkctl.process.processes`).
gc.freeze()
gc.enable()
