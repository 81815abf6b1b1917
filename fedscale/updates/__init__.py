"""Transformations of client updates: privacy, simulated Byzantine clients and compression."""
