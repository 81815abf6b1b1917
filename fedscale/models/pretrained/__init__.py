"""Look up, download and load pretrained models."""
