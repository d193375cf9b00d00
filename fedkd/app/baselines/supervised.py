"""Train a baseline on true labels, and choose between it and logistic regression."""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.columns.cells import Coded
from fedkd.data.samples import Samples, concat_datasets
from fedkd.data.types.base import Inputs
from fedkd.data.types.storage import load_dataset
from fedkd.data.types.table import TableRows
from fedkd.federation.run_directory import RunDirectory
from fedkd.metrics.risk import squared_errors
from fedkd.models import Classifier, TrainableModel, parse_model
from fedkd.models.personalization.blend import fit_blend
from fedkd.models.personalization.own_model import INVERSE_PENALTIES, MAX_RIVAL_SAMPLES
from fedkd.models.spec import ModelSpec
from fedkd.models.training import trainer

LINEAR_MODEL = ModelSpec.model_validate({"model": "sklearn", "estimator": "LogisticRegression"})


def read_private_data(folder: RunDirectory, num_clients: int) -> Samples:
    """Read all simulated clients' training samples. The domain is the client index."""
    parts = [load_dataset(folder.client(index) / "private.jsonl") for index in range(num_clients)]
    owners = tuple(chain.from_iterable([str(i)] * len(p["label"]) for i, p in enumerate(parts)))
    pooled = replace(concat_datasets(Samples.of(**part) for part in parts), domain=owners)
    del parts
    # Sorted, so that the student does not depend on the order of the clients.
    if isinstance(pooled.inputs, TableRows):
        keys = pooled.inputs.short_hashes
    else:
        keys = Coded.of_strings(pooled.inputs.content_keys()).codes
    return pooled.select(np.lexsort((Coded.of_strings(owners).codes, pooled.label, keys)))


def has_linear_rival(student: ModelSpec, data: Samples) -> bool:
    """Whether ``data`` is a table, and the student is not a logistic regression already."""
    is_linear = student.settings.get("estimator") == LINEAR_MODEL.settings["estimator"]
    return isinstance(data.inputs, TableRows) and not is_linear


def linear_rivals(num_samples: int) -> list[TrainableModel]:
    """Return the logistic regressions to try. On a large table, their penalty hardly matters."""
    values = INVERSE_PENALTIES if num_samples <= MAX_RIVAL_SAMPLES else INVERSE_PENALTIES[:1]
    specs = (ModelSpec(**LINEAR_MODEL.settings, params={"C": value}) for value in values)
    return [parse_model(spec, "student") for spec in specs]


def add_site_effect(
    model: Classifier, data: Samples, probs: Float64Array, owner: Int64Array
) -> Float64Array:
    """Add each site's intercepts to the test predictions of a pooled model.

    Args:
        model: The pooled model.
        data: Its training samples, whose ``domain`` is the index of their site.
        probs: Its test probabilities, shape (num_samples, num_classes).
        owner: The site of each test sample, shape (num_samples,).

    Returns:
        Probabilities of the same shape.
    """
    fitted = trainer.predict_proba(model, data.inputs)
    sites = np.array(data.domain, np.int64)
    adjusted = probs.copy()
    for site in np.unique(owner):
        blend = fit_blend(fitted[sites == site], data.label[sites == site])
        adjusted[owner == site] = blend.apply(probs[owner == site])
    return adjusted


@dataclass(frozen=True)
class SupervisedTrainer:
    """Trains models with the students' seed and preprocessing.

    Attributes:
        num_classes: Number of classes in the federation.
        seed: Seed for the initial weights, the validation split and the batches.
        public: The transfer set, which determines the preprocessing.
        cache_dir: Directory for the features of frozen encoders.
        name: Title of the progress bar.
    """

    num_classes: int
    seed: int
    public: Inputs
    cache_dir: Path | None = None
    name: str | None = None

    def build(self, model: TrainableModel, data: Samples) -> Classifier:
        """Return an untrained classifier for ``data``."""
        return model.build(
            self.num_classes,
            seed=self.seed,
            public_inputs=self.public,
            fit_inputs=data.inputs,
            cache_dir=self.cache_dir,
        )

    def fit(self, model: TrainableModel, data: Samples) -> Classifier:
        """Return a classifier trained on ``data``."""
        classifier = self.build(model, data)
        loss = trainer.hard_label_loss(data.label)
        trainer.fit(
            classifier,
            data.inputs,
            loss,
            model,
            seed=self.seed,
            progress=self.name,
            groups=data.group,
        )
        return classifier

    def fit_or_linear(self, model: TrainableModel, data: Samples) -> tuple[Classifier, bool]:
        """Train ``model`` or logistic regression, whichever has the lower validation Brier score.

        The validation set is that of early stopping, so a network is trained only once. Any other
        winner is fitted again on all of ``data``.

        Returns:
            The classifier, and whether it is the logistic regression.
        """
        split = trainer.train_val_split(len(data), model.validation_fraction, self.seed, data.group)
        train, validation = map(data.select, split)

        def error(classifier: Classifier) -> float:
            probs = trainer.predict_proba(classifier, validation.inputs)
            return float(squared_errors(probs, validation.label).mean())

        stops_early = model.uses_gradients and not model.max_steps
        candidate = self.fit(model, data if stops_early else train)
        rivals = linear_rivals(len(data))
        errors = [error(self.fit(rival, train)) for rival in rivals]
        if min(errors) < error(candidate):
            return self.fit(rivals[errors.index(min(errors))], data), True
        return (candidate if stops_early else self.fit(model, data)), False
