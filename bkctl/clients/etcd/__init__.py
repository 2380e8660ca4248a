"""Keys and leases of the etcd in PD."""
