"""Tables, figures and the HTML report, built from stored results only."""
