"""Simulate how long training would take on client devices with given speeds and bandwidths."""
