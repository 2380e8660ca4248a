"""Back up TiKV stores: plan the key ranges, scan them in workers, and publish the backup."""
