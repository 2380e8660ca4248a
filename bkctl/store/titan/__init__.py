"""Read Titan's blob files, in which a TiKV store keeps large values outside its SST files."""
