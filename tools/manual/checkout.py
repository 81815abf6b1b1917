"""Locate the repository whose pages and records the tools rewrite."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
