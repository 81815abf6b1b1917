"""Custom datasets: read from files or Python objects, validated and cached. See `loading`."""
