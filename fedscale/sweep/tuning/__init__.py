"""The ranges, validation data and saved searches of `--tune`."""
