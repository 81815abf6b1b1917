"""Resume and reuse the runs that older releases stored."""
