"""Local training: how clients update their models between communication steps."""
