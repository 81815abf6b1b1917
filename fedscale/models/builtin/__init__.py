"""The built-in models that are trained from scratch."""
