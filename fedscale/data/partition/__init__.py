"""Divide a dataset's samples among clients, splits and folds."""
