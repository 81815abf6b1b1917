"""The main effects and pairwise interactions of a grid's settings."""
