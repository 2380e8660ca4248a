"""Loads Region maps, and plans the backup ranges from them."""
