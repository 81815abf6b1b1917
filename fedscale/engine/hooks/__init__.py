"""Call the hooks of a run's components, and check what they do."""
