"""Read texts, conversations and LEAF's files."""
