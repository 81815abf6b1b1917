"""The clients' state, and the safetensors files from which runs resume."""
