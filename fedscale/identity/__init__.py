"""Fingerprint custom code for run IDs, and serialize it for worker processes."""
