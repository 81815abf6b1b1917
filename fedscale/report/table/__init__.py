"""The table model, and its rendering for the terminal and as LaTeX, Markdown, HTML and CSV."""
