import numpy as np


def surprise(labels, probabilities):
    return -np.log(probabilities[np.arange(len(labels)), labels]).mean()


surprise.greater_is_better = False
