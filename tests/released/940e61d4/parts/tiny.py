from torch import nn


def make(shape, num_classes):
    pooled = [nn.AdaptiveAvgPool2d(4), nn.Flatten()]
    return nn.Sequential(*pooled, nn.Linear(16 * shape[0], num_classes))
