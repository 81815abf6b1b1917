"""The panels of a sweep's standard figures."""
