"""The maintainers' tools, which are not part of the wheel."""
