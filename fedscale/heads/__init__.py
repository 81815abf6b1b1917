"""Classifier heads, trained or computed from feature statistics, and evaluation metrics."""
