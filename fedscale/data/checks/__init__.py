"""Check a dataset and its splits against the run that uses them."""
