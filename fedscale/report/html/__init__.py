"""The data that the HTML report's script draws."""
