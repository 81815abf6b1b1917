"""Turn a sweep's definition and options into a checked request and a list of runs."""
