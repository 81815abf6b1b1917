"""Ask whether the head alone explains D-FROST's published lead."""
