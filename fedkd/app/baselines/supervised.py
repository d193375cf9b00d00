"""Train a baseline on true labels, and on a table choose its model by validation."""

from dataclasses import dataclass
from itertools import chain
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.columns.cells import Coded
from fedkd.data.samples import Samples, concat_datasets
from fedkd.data.split.keys import split_keys
from fedkd.data.types.base import Inputs
from fedkd.data.types.table import TableRows
from fedkd.federation.run_directory import RunDirectory
from fedkd.metrics.intervals import NORMAL_QUANTILE
from fedkd.metrics.risk import squared_errors
from fedkd.models import Classifier, TrainableModel
from fedkd.models.bow.classifier import BowClassifier
from fedkd.models.bow.encoder_part import encoder_part
from fedkd.models.combined import CombinedClassifier
from fedkd.models.determinism import single_thread
from fedkd.models.hf.encoder import EncoderClassifier
from fedkd.models.personalization.blend import MIN_SAMPLES, fit_blend
from fedkd.models.personalization.own_model import TREES, OwnModel
from fedkd.models.training import trainer


def read_private_data(folder: RunDirectory, num_clients: int) -> Samples:
    """Read all simulated clients' training samples. The domain is the client index."""
    parts = [Samples.read(folder.client(index) / "private.jsonl") for index in range(num_clients)]
    owners = tuple(chain.from_iterable([str(i)] * len(p) for i, p in enumerate(parts)))
    pooled = concat_datasets(parts).with_columns(domain=owners)
    del parts
    # Sorted, so that the student does not depend on the order of the clients.
    if isinstance(pooled.inputs, TableRows):
        keys = pooled.inputs.short_hashes
    else:
        keys = Coded.of_strings(pooled.inputs.content_keys()).codes
    return pooled.select(np.lexsort((Coded.of_strings(owners).codes, pooled.label, keys)))


@single_thread()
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
        """Return a classifier trained on ``data``, or the combination of two such classifiers."""
        classifier = self.build(model, data)
        loss = trainer.hard_label_loss(data.label)
        trainer.fit(
            classifier,
            data.inputs,
            loss,
            model,
            seed=self.seed,
            progress=self.name,
            groups=split_keys(data),
        )
        if encoder := encoder_part(model):
            head = self.fit(encoder, data)
            assert isinstance(classifier, BowClassifier) and isinstance(head, EncoderClassifier)
            return CombinedClassifier(classifier, head)
        return classifier

    def fit_best(self, model: TrainableModel, data: Samples) -> tuple[Classifier, str, bool]:
        """Train ``model`` or one of its rivals on a table, whichever validates best.

        The rivals and their cross-validation are those of a site's own model. The few rows that a
        small table holds out for early stopping would choose by chance. The winner is trained as
        it was validated, so it takes its preprocessing from ``data`` too.

        Returns:
            The classifier, its name in reports, and whether it consists of boosted trees that
            clearly beat the best other model, in a paired test of their validation Brier scores.
        """
        recipe = OwnModel(model, self.num_classes, self.seed, name="student’s model")
        ranking = recipe.rank(data)
        best, probs = ranking[0]
        without_trees = next(other for candidate, other in ranking if candidate.name != TREES)
        return best.fit(data), best.name, _is_clearly_better(probs, without_trees, data)


def _is_clearly_better(probs: Float64Array, other: Float64Array, data: Samples) -> bool:
    """Whether the paired 95% interval of the gain in Brier score over ``other`` lies above zero."""
    gains = squared_errors(other, data.label) - squared_errors(probs, data.label)
    if data.group:  # The rows of one person are not independent.
        gains = np.bincount(np.unique(data.group, return_inverse=True)[1], gains).astype(np.float64)
    gains = gains[np.isfinite(gains)]  # Cross-validation skips folds once it has enough rows.
    if len(gains) < MIN_SAMPLES:
        return False
    return bool(gains.mean() > NORMAL_QUANTILE * gains.std() / len(gains) ** 0.5)
