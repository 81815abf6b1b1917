"""Server optimizers, which apply the aggregated client update to the global model."""
