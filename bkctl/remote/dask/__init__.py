"""Back up stores on several machines through a Dask cluster."""
