"""Ray sessions and resource checks for the local machine and for clusters."""
