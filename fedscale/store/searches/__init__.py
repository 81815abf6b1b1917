"""What searches and tuning store: journals, selections and baselines."""
