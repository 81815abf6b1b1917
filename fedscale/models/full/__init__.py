"""Models whose weights are trained: in full, only the head, or through LoRA adapters."""
