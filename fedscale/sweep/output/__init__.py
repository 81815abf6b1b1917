"""Tell the user and the experiment trackers about a sweep's results."""
