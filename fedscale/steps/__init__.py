"""Communication steps and their sparse mixing weights."""
