"""Networks that clients train: their own, by their head, or by LoRA."""
