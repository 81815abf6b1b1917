"""The `Algorithm` base class, and the code that calls, checks and measures its hooks."""
