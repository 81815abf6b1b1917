"""The longer outputs of the commands that `fedscale.cli` defines."""
