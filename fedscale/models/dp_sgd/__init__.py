"""Per-sample gradient clipping for DP-SGD."""
