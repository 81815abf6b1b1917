"""The class `Benchmark`, with which the built-in benchmarks and a user's own are defined."""
