"""Find out what a user's model computes, and whether the fast paths support it."""
