"""Set aside the stored runs and searches that a correction has invalidated."""
