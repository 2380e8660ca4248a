"""A stand-in for a living cluster: PD and TiKV stores over real gRPC, as strict as they are.

`standin.cluster.Cluster` is all that tests need. What it knows of keys and records is written
anew in `standin.records`: it is the second reader of what bkctl wrote.
"""

import os

# Tests start processes while servers run: gRPC's own care of forks would only complain.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
