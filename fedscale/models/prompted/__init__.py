"""Prompt tuning on frozen vision transformers."""
