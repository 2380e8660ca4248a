"""Run work on other hosts, over SSH or through a Dask cluster, to read and to restore."""
