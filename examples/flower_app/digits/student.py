"""The student, which the server trains and every client can build."""

from torch import nn


def build_student():
    """Return an untrained network from 64 pixels to the logits of 10 digits."""
    return nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
