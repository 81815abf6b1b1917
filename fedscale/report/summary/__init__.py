"""The summary table of one sweep, with one row per configuration."""
