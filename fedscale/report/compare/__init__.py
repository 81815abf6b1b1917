"""Tables, figures and references in the form that a paper needs."""
