"""Tables and figures of single papers, which the shipped sweep scripts declare by name."""
