"""Lists the rows that transactions changed, and reverts them through SQL."""
