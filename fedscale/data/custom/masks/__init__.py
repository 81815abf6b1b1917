"""Read segmentation masks, and convert them to class indices."""
