"""The last moment before a DROP or TRUNCATE, which --before-drop selects."""
