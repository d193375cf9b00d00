"""Small modules as users write them, and samples for them."""

import numpy as np
import torch
from torch import nn

import fedkd
from fedkd.data.types.array import Arrays
from fedkd.models.modules.model import ModuleModel

Y = np.arange(40) % 2
X = (np.random.default_rng(0).normal(size=(40, 2, 5)) + 2 * np.eye(2)[Y, :, None]).astype("f4")


def settings_of(factory, **options):
    fedkd.register(factory, "net")
    return ModuleModel(factory="net", **{"max_steps": 5} | options)


def built(factory, values=X):
    return settings_of(factory).build(2, seed=1, public_inputs=Arrays(values))


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.hidden = nn.Linear(10, 10)
        self.head = nn.Linear(10, 2)

    def encode(self, rows):
        return self.hidden(rows)

    def forward(self, x):
        return self.head(self.encode(x.flatten(1)).tanh())


class FrozenNorm(Net):
    def __init__(self, **options):
        super().__init__()
        self.norm = nn.BatchNorm1d(2, **options)
        self.norm(torch.tensor(3 * X))
        self.norm.requires_grad_(False)

    def forward(self, x):
        return super().forward(self.norm(x))


class KeptInEval(FrozenNorm):
    def __init__(self):
        super().__init__(affine=False)

    def train(self, mode=True):  # Like many overrides, this returns None.
        super().train(mode)
        self.norm.eval()
