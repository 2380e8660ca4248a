"""Merge a backup chain into one full backup."""
