"""Estimate a sweep's duration, memory, storage and downloads, as `dry_run` prints them.

`duration` uses stored runs or times a few steps, which needs the data. `operations` counts
operations instead, for the GPU-hours of `computing` and for `fedscale reproduce`.
"""
