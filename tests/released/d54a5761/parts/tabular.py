from torch import nn


def narrow(shape, num_classes):
    return nn.Linear(shape[0], num_classes)


def wide(shape, num_classes):
    return nn.Sequential(nn.Linear(shape[0], 8), nn.ReLU(), nn.Linear(8, num_classes))
