"""Released functions that fedscale no longer calls. `compat.renames` keeps their names."""
