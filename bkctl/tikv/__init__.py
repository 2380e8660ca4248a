"""A living cluster: PD and TiKV by gRPC.

`PdClient` knows the regions, `StoreClient` puts requests to whoever leads them. gRPC is the extra
`cluster`; no channel may be open in a process that forks later.
"""
