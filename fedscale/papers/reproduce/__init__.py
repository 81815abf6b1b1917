"""`fedscale reproduce`: run the experiments that a paper declares, as one sweep."""
