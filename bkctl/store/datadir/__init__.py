"""Find, identify and open the files of a TiKV data directory."""
