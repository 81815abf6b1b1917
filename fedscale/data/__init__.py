"""Datasets and their partitioning among clients."""
