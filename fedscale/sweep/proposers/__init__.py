"""Grids, searches and tuners, each of which proposes runs from the results so far."""
