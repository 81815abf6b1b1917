"""Load finished runs, and save, load and export their models."""
