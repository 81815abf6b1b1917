"""Simulated time: device models and the virtual clocks of the protocols."""
