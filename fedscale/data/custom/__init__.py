"""Data that users bring: read by `readers`, checked and cached by `brought`."""
