"""TiKV's encryption at rest: master key, data keys and the file dictionary."""
