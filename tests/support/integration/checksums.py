"""Compute the checksums of a real cluster's tables."""


def checksums(cluster, *names):
    """Return TiKV's checksum, number of pairs and size of the tables (all by default)."""
    with cluster.sql() as sql:
        tables = ", ".join(f"shop.{name}" for name in names or sql.table_names())
        rows = sql.run(f"ADMIN CHECKSUM TABLE {tables}")
    return {name.decode(): tuple(map(int, figures)) for _, name, *figures in rows}
