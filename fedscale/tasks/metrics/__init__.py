"""Metrics beyond a task's score: a user's own, those by site, and those of the population."""
