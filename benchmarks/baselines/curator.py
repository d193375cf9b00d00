"""DP-SGD by a trusted curator, who sees all rows of a numeric table and adds noise only once."""

import warnings
from functools import cache
from typing import NamedTuple

import numpy as np
import pandas as pd
import torch
from opacus import GradSampleModule
from opacus.accountants.utils import get_noise_multiplier
from opacus.optimizers import DPOptimizer
from scipy.special import softmax
from sklearn.metrics import log_loss
from sklearn.preprocessing import QuantileTransformer
from torch import nn

from benchmarks.evidence import Record
from benchmarks.suite.federations import Federation
from benchmarks.suite.scores import score

DELTA = 1e-5
MAX_BATCH_SIZE = 2048


class Setting(NamedTuple):
    """Hyperparameters of the curator. Without hidden units, its model is a logistic regression."""

    hidden_size: int
    num_steps: int
    learning_rate: float


SETTINGS = [Setting(0, 100, 0.05), Setting(64, 100, 0.02), Setting(64, 600, 0.02)]
SETTINGS += [Setting(64, 600, 0.05)]


@cache
def noise_multiplier(epsilon: float, sample_rate: float, num_steps: int) -> float:
    """Return the noise with which DP-SGD spends ``epsilon``, by Opacus's PRV accountant."""
    return get_noise_multiplier(
        target_epsilon=epsilon,
        target_delta=DELTA,
        sample_rate=sample_rate,
        steps=num_steps,
        accountant="prv",
    )


def train_dp_sgd(
    inputs: torch.Tensor, labels: torch.Tensor, epsilon: float, setting: Setting
) -> nn.Module:
    """Train on pooled ``inputs``, shape (num_rows, dim), with Poisson sampling and Adam."""
    hidden = setting.hidden_size
    layers = [nn.Linear(inputs.shape[1], hidden), nn.ReLU()] if hidden else []
    output = nn.Linear(hidden or inputs.shape[1], int(labels.max()) + 1)
    model = GradSampleModule(nn.Sequential(*layers, output))
    sample_rate = min(MAX_BATCH_SIZE / len(inputs), 0.5)
    optimizer = DPOptimizer(
        torch.optim.Adam(model.parameters(), setting.learning_rate),
        noise_multiplier=noise_multiplier(epsilon, sample_rate, setting.num_steps),
        max_grad_norm=2.0,
        expected_batch_size=round(sample_rate * len(inputs)),
    )
    for step in range(setting.num_steps):
        decay = min(1, 2 - 2 * step / setting.num_steps)
        optimizer.param_groups[0]["lr"] = decay * setting.learning_rate
        rows = torch.rand(len(inputs)) < sample_rate
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs[rows]), labels[rows]).backward()
        optimizer.step()
    return model.eval()


def score_curator(data: Federation, aside: pd.DataFrame, epsilon: float, seed: int) -> Record:
    """Score the curator's model of all sites' rows.

    The curator is favored: at no cost in privacy, the labeled rows ``aside`` give the columns'
    quantiles, and select one of the ``SETTINGS`` and a temperature.
    """
    torch.manual_seed(seed)
    rows = pd.concat(data.sites).sort_index()
    inputs = [part.drop(columns="label") for part in (rows, aside, data.test)]
    encoder = QuantileTransformer(n_quantiles=100).fit(inputs[1])
    center = encoder.transform(inputs[1]).mean(axis=0)
    scale = 12**0.5  # for a variance of 1
    private, *held_out = (
        torch.tensor(scale * (encoder.transform(part) - center), dtype=torch.float32)
        for part in inputs
    )
    candidates = []
    for setting in SETTINGS:
        with warnings.catch_warnings(action="ignore", category=UserWarning):  # Opacus's, each step
            model = train_dp_sgd(private, torch.tensor(rows["label"].to_numpy()), epsilon, setting)
        aside_logits, test_logits = (model(x).detach().double().numpy() for x in held_out)
        for factor in np.geomspace(0.25, 2, 13):
            probs = softmax(factor * aside_logits, axis=1)
            loss = log_loss(aside["label"], probs, labels=range(data.num_classes))
            candidates.append((loss, factor * test_logits, setting))
    _, logits, setting = min(candidates, key=lambda candidate: candidate[0])
    scores = score(softmax(logits, axis=1), data.test["label"].to_numpy())
    return {"student": scores, "hyperparameters": setting._asdict()}
