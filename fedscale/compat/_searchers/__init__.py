"""Ray Tune searchers that earlier releases offered. Sweeps use `sweep._proposers` instead."""
