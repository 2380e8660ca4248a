"""Clients for the PD and TiKV servers of a running cluster.

`PdClient` looks up Regions, and `StoreClient` sends requests to their leaders. gRPC comes with the
`cluster` extra. A process must not fork while a gRPC channel is open.
"""
