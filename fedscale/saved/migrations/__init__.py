"""Load the models and recognize the custom code that earlier releases stored."""
