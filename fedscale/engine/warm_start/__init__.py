"""Start a run from the weights of a saved one."""
