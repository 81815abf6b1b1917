"""`fedscale runs`: list, inspect and delete stored runs."""
