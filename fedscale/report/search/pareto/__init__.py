"""The Pareto front of a sweep with two objectives."""
