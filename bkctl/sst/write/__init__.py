"""Write SST files, or rewrite a key range of one."""
