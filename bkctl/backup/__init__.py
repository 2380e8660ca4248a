"""Back up TiKV stores: plan the key ranges, scan them in workers, and finalize the backup."""
