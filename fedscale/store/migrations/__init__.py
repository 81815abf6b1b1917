"""Read the tables and settings that earlier releases stored."""
