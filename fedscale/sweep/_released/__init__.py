"""Ray Tune searchers that earlier releases offered. Sweeps use `_proposers` instead."""
