"""The commands, code and input files behind stored runs, and their versions."""
