"""Read data that is passed as Python objects, such as arrays and PyTorch datasets."""
