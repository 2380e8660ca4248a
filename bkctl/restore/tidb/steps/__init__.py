"""The steps of `restore --tidb` that come before the load, and the plain form of the last one."""
