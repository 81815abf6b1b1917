"""Declare, download, check and read the built-in datasets."""
