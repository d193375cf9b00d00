"""FedAvg (McMahan et al., 2017) and FedProx (Li et al., 2020) with Flower's strategies.

Local training is simulated here, outside fedkd's ClientApp, which never sends weights.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from copy import deepcopy
from functools import cache
from typing import Any, cast

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg, FedProx

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd._utils.progress import Progress
from fedkd.app.engines.inline import InlineGrid
from fedkd.app.scenario.baselines import BaselineConfig
from fedkd.data.samples import Samples
from fedkd.data.split.keys import split_keys
from fedkd.errors import ModelError
from fedkd.federation._flower.serde import content_bytes
from fedkd.models.base import Classifier, TrainableModel
from fedkd.models.determinism import fork_rng
from fedkd.models.featurized import Subset, training_batches
from fedkd.models.hardware import keep_on_device
from fedkd.models.training import minibatches, trainer
from fedkd.models.training.optimizer import ProximalSGD

LEARNING_RATES = (1e-5, 3e-5, 1e-4, 3e-4, 1e-3, 3e-3, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0)
_FIRST_RATES = (0.01, 0.3)
_DIVERGED = 2.0  # the worst possible Brier score


def tune_learning_rate(
    score: Callable[[float], float], first_rates: tuple[float, float] = _FIRST_RATES
) -> float:
    """Minimize ``score`` over a range of rates, extending each edge that beats its neighbor."""
    score = cache(score)
    rates = LEARNING_RATES
    low, high = map(rates.index, first_rates)
    while low > 0 and score(rates[low]) <= score(rates[low + 1]):  # equal if both diverged
        low -= 1
    while high < len(rates) - 1 and score(rates[high]) < score(rates[high - 1]):
        high += 1
    return min(rates[low : high + 1], key=score)


class FedAvgTrainer:
    """Weight averaging with one client per ``data.domain``, each holding out validation data.

    Args:
        model: The model to train in place. Its current weights are the initial global weights.
        settings: Training settings of the clients.
        data: Labeled samples of all clients.
        seed: Seed of the validation splits and of training.
    """

    first_rates = _FIRST_RATES

    def __init__(
        self, model: Classifier, settings: TrainableModel, data: Samples, seed: int
    ) -> None:
        self.model = model
        self.settings = settings
        self.seed = seed
        self.initial = deepcopy(model.module.state_dict())
        self.inputs = model.featurize(data.inputs)
        self.labels = data.label
        self.shards = []
        held_out = []
        owners = np.array(data.domain)
        for indices in (np.flatnonzero(owners == owner) for owner in np.unique(owners)):
            groups = split_keys(data.select(indices))
            train, val = trainer.train_val_split(
                len(indices), settings.validation_fraction, seed, groups
            )
            self.shards.append(indices[train])
            held_out.append(indices[val])
        self.validation = Subset(self.inputs, np.concatenate(held_out))

    def fit(
        self, config: BaselineConfig, test: Sequence[str], y_test: AnyArray
    ) -> tuple[Float64Array, dict[str, Any]]:
        """Select the learning rate and round on validation data; ``test`` is only reported.

        The criterion is the Brier score, which is less noisy than accuracy on few samples.

        Args:
            config: Settings of the baseline.
            test: Inputs of the test set.
            y_test: Their labels, shape (num_samples,).

        Returns:
            Test probabilities, shape (num_samples, num_classes), and a history: the selected
            ``learning_rate``, the validation score of all ``trials``, and for the ``rounds`` up to
            the selected one the cumulative bytes ``up`` and ``down`` and the ``accuracy`` of the
            best model so far.

        Raises:
            ModelError: If training diverges in the first round.
        """
        inputs = self.model.featurize(test)
        y_val = self.labels[self.validation.indices]
        trials: dict[float, tuple[float, Float64Array, list[dict[str, float]]]] = {}

        def run(rate: float) -> float:
            best = _DIVERGED
            probs = np.empty(0)
            rounds: list[dict[str, float]] = []
            num_needed = 0
            for traffic in self.rounds(config, rate):
                val = trainer.predict_proba(self.model, self.validation)
                if not np.isfinite(val).all():
                    break
                val[np.arange(len(val)), y_val] -= 1
                score = float(np.square(val).sum(axis=1).mean())
                if score < best:
                    best = score
                    num_needed = len(rounds) + 1
                    probs = trainer.predict_proba(self.model, inputs)
                rounds.append(traffic | {"accuracy": float(np.mean(probs.argmax(1) == y_test))})
            trials[rate] = best, probs, rounds[:num_needed]
            return best

        rate = config.learning_rate or tune_learning_rate(run, self.first_rates)
        if (trials[rate][0] if trials else run(rate)) == _DIVERGED:
            message = f"{config.name} diverged with $key = $value. Lower it."
            raise ModelError(message, key="baseline.learning_rate", value=rate)
        _, probs, rounds = trials[rate]
        scores = {f"{tried:g}": trials[tried][0] for tried in sorted(trials)}
        return probs, {"learning_rate": rate, "trials": scores, "rounds": rounds}

    def rounds(self, config: BaselineConfig, learning_rate: float) -> Iterator[dict[str, float]]:
        """Train from the initial weights, yielding the cumulative bytes after each aggregation."""
        with keep_on_device(self.model):
            yield from self._rounds(config, learning_rate)

    def _rounds(self, config: BaselineConfig, learning_rate: float) -> Iterator[dict[str, float]]:
        module = self.model.module
        count = len(self.shards)
        module.load_state_dict(self.initial)
        optimizer = ProximalSGD(module, learning_rate)
        strategy = FedProx(proximal_mu=config.proximal_mu) if config.name == "fedprox" else FedAvg()
        strategy.min_train_nodes = strategy.min_available_nodes = count
        grid = InlineGrid(None, count, {})
        rng = np.random.default_rng(self.seed)
        arrays = _to_record(optimizer.weights)
        logger = logging.getLogger("flwr")
        loss = trainer.hard_label_loss(self.labels)
        settings = self.settings
        batch_size = settings.samples_per_step

        def train(message: Message, shard: Int64Array) -> Message:
            mu = cast(float, message.content["config"].get("proximal-mu", 0.0))
            optimizer.reset(message.content.array_records["arrays"].to_torch_state_dict(), mu)
            module.train()
            for _ in range(config.local_epochs):
                for batch in training_batches(shard, self.inputs.lengths, batch_size, rng):
                    arguments = self.model, self.inputs, loss, batch, optimizer
                    minibatches.training_step(*arguments, step_config=settings.step_config)
            size = MetricRecord({"num-examples": len(shard)})
            content = RecordDict({"arrays": _to_record(optimizer.weights), "metrics": size})
            return Message(content, reply_to=message)

        bar = Progress(f"{config.name}, learning rate {learning_rate:g}", config.num_rounds)
        with bar, fork_rng(self.seed, next(module.parameters()).device), ExitStack() as stack:
            stack.callback(logger.setLevel, logger.level)
            logger.setLevel(logging.WARNING)
            for number in range(1, config.num_rounds + 1):
                messages = list(strategy.configure_train(number, arrays, ConfigRecord(), grid))
                replies = list(map(train, messages, self.shards, strict=True))
                with np.errstate(all="ignore"):  # a trial may diverge
                    arrays = cast(ArrayRecord, strategy.aggregate_train(number, replies)[0])
                optimizer.reset(arrays.to_torch_state_dict())
                if number == 1:  # all rounds have the same message sizes
                    up = sum(content_bytes(reply.content) for reply in replies)
                    down = count * content_bytes(messages[0].content)
                bar.advance()
                yield {"up": number * up, "down": number * down}


def _to_record(weights: dict[str, torch.Tensor]) -> ArrayRecord:
    """Pack weights for Flower. Its arrays have no bfloat16, so those are sent as float32."""
    return ArrayRecord(
        {name: w.float() if w.dtype == torch.bfloat16 else w for name, w in weights.items()}
    )
