from torch import nn


def make(shape, num_classes):
    return nn.Sequential(
        nn.AdaptiveAvgPool2d(8),
        nn.Conv2d(shape[0], 4, 3, bias=False),
        nn.BatchNorm2d(4),
        nn.ReLU(),
        nn.Flatten(),
        nn.Dropout(0.25),
        nn.Linear(144, num_classes),
    )
