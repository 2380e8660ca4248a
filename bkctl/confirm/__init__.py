"""Compare a backup with TiKV's own checksums. Nothing here shares code with a reader of stores."""
