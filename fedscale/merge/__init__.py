"""Aggregation rules, which combine the updates of several clients."""
