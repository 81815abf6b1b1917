"""Compute, store and show the leaderboards of benchmarks."""
