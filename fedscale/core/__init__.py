"""What all other packages build on: components, payloads, steps, seeds and the machine."""
