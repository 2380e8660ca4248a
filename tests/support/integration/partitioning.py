"""The partitioning of tables in a real cluster."""

BY_RANGE = (
    "PARTITION BY RANGE (day) (PARTITION p0 VALUES LESS THAN (1), "
    "PARTITION p1 VALUES LESS THAN (2), PARTITION p2 VALUES LESS THAN (3))"
)
