"""A fake running cluster: PD and TiKV stores that serve real gRPC, with the real servers' checks.

Tests need only `cluster.Cluster`. The module `records` implements TiKV's key and record formats
again, so that the data that bkctl writes is read by independent code.
"""

import os

# Tests start processes while the servers run, and gRPC's fork handlers would only print warnings.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
