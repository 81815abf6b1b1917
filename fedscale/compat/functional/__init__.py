"""The functional API of release a9610d0, as thin wrappers around the current components."""
