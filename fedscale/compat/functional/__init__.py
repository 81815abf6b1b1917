"""Functions from fedscale's first release, kept as thin wrappers so that old programs still run."""
