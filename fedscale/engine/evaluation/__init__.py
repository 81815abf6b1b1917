"""Score the clients' models on test, validation and held-out samples."""
