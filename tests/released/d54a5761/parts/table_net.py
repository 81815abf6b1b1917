from torch import nn


def make(shape, num_classes):
    return nn.Sequential(nn.Linear(shape[0], 64), nn.ReLU(), nn.Linear(64, num_classes))
