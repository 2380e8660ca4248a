"""Resume from checkpoints, and write a backup's report and metadata."""
