"""Read, validate and cache the datasets that users supply as files or Python objects."""
