"""Train the proposed runs on Ray Tune, and reuse or resume the stored ones."""
