"""Models that clients train, either fully or by prompt tuning on a frozen backbone."""
