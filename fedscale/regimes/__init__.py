"""Communication protocols, which schedule local training and aggregation as a sequence of steps."""
