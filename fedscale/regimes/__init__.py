"""Communication protocols, which decide who trains and who exchanges models in each round."""
