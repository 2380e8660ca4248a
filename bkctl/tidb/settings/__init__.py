"""TiDB settings that take effect through PD: placement, resource groups and attributes."""
