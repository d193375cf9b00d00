"""Federate three different CNNs on MNIST: python mnist_cnns.py mnist.npz inline (or ray).

``mnist.npz`` is Keras's copy of the dataset, with the arrays ``x_train`` and ``y_train``.
"""

import sys

import numpy as np
from torch import nn, randint

import fedkd


def _cnn(width, *layers):
    head = nn.Flatten(), nn.LazyLinear(64), nn.ReLU(), nn.Linear(64, 10)
    return nn.Sequential(nn.Conv2d(1, width, 5, stride=2), nn.ReLU(), *layers, *head)


big = lambda: _cnn(16, nn.Conv2d(16, 32, 3, stride=2), nn.BatchNorm2d(32), nn.ReLU())
mid = lambda: _cnn(12, nn.AvgPool2d(2), nn.Conv2d(12, 16, 3), nn.ReLU())
tiny = lambda: _cnn(8)
shift = lambda net, x, loss_fn: loss_fn(net(x.roll(randint(-1, 2, [2]).tolist(), dims=(2, 3))))
mnist = np.load(sys.argv[1])
X, y = mnist["x_train"][:10_000, None] / 255, mnist["y_train"][:10_000]
source = {"train": (X[:4000], y[:4000]), "test": (X[7000:], y[7000:])}
scenario = {"data": {"source": source, "transfer": X[4000:7000]}, "run.backend": sys.argv[2]}
scenario["clients"] = {"count": 5, "partition": {"by": "dirichlet", "alpha": 0.1}}
print(fedkd.run(scenario, student=big, teachers=[big, mid, tiny, mid, tiny], training_step=shift))
