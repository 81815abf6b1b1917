"""The `fedscale` command line, whose commands are defined in `main`."""
