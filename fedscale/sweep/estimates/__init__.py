"""Estimate how long a sweep will take."""
