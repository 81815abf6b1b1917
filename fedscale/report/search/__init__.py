"""The trials of a hyperparameter search, and what they show."""
