"""Read and decode a user's image files."""
