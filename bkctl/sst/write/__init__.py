"""Write SST files, or rewrite a part of one."""
