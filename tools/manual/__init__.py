"""The tools that write the manual's tables and figures, with their side experiments and records.

This folder is on the path of the package `analysis`, so `python -m analysis.NAME` runs a tool.
"""
