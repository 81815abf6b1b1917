"""Reduce stored results to the values and settings that tables and figures show."""
