"""Read the stores of a TiUP cluster on their own hosts, through temporary Dask workers."""
