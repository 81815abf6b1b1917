"""Data structures that describe a round: who trains, and with which aggregation weights."""
