"""Generate the TiDB tables of an online shop, as key-value pairs."""
