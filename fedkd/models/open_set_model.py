"""Open-set models, which estimate how typical a sample is of a client's private data.

The model learns the client's classes and a background class of public samples (compare FedOV, Diao
et al., ICLR 2023). Its odds against the background are proportional to p_client(x) / p_public(x).
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd._utils.seeds import make_rng
from fedkd.aggregation.instance_weights import MAX_ODDS, MIN_ODDS
from fedkd.columns.cells import row_blocks
from fedkd.data.types.base import Inputs
from fedkd.data.types.embedded import Embedded
from fedkd.models import parse_model
from fedkd.models.base import Classifier, ModelConfig, TrainableModel
from fedkd.models.featurized import VectorInputs
from fedkd.models.spec import ModelSpec
from fedkd.models.tabular.mlp import MLP
from fedkd.models.training import trainer
from fedkd.models.training.rare_features import drop_rare_features

MIN_BACKGROUND = 500  # background samples in total
BACKGROUND_RATIO = 4  # background samples per private sample
MAX_TABLE_BACKGROUND = 8000
MAX_BACKGROUND_CELLS = 2**21  # A wide table gets fewer rows, so that its cost stays the same.
TABLE_NOISE = 0.2  # standard deviation, on standardized and one-hot columns


def open_set_config(teacher: ModelConfig, public: Inputs) -> TrainableModel:
    """Return the settings of a teacher's open-set model, which inherits any ``max_steps``."""
    max_steps = teacher.max_steps if isinstance(teacher, TrainableModel) else None
    return small_model(teacher, public).model_copy(update={"max_steps": max_steps})


def small_model(teacher: ModelConfig, public: Inputs) -> TrainableModel:
    """Choose a model for a teacher's inputs that is too small to memorize the background."""
    own = teacher.open_set_model() if isinstance(teacher, TrainableModel) else None
    return own or parse_model(ModelSpec(model=public.default_model), "teacher")


def fit_open_set(
    model: TrainableModel,
    private: Inputs,
    label: AnyArray,
    public: Inputs,
    *,
    min_document_frequency: int,
    groups: Sequence[str] = (),
    seed: int,
    cache_dir: Path | None = None,
    progress: str = "open-set model",
) -> Classifier:
    """Train a classifier on the classes in ``label`` and, as its last output, the background.

    Rare words and categories are removed first, or their odds would show that a client has them.
    A head on a pretrained encoder is the exception: like its teacher, it reads whole texts.

    Args:
        model: Settings of the classifier. Its ``max_steps`` can only shorten the training.
        private: The client's training samples.
        label: Their class indices, shape (num_samples,).
        public: The transfer set, of which evenly spaced samples form the background class.
        min_document_frequency: Number of people who must have a word or category. 1 keeps all.
        groups: The ID of each private sample's person. By default, each sample is another person.
        seed: Seed for initialization and training.
        cache_dir: Directory for caching embeddings.
        progress: Title of the progress bar.

    Returns:
        A classifier with one output per class in ``np.unique(label)``, followed by the background.
    """
    private = drop_rare_features(model, private, min_document_frequency, groups)
    is_table = isinstance(model, MLP)
    wanted = max(MIN_BACKGROUND, BACKGROUND_RATIO * len(private))
    if is_table:
        wanted = max(wanted, min(MAX_TABLE_BACKGROUND, MAX_BACKGROUND_CELLS // np.size(public[0])))
    size = min(len(public), wanted)
    rows = np.linspace(0, len(public), size, endpoint=False, dtype=int)
    if isinstance(public, Embedded):
        encoder = model.build(
            2, seed=seed, public_inputs=public, fit_inputs=private, cache_dir=cache_dir
        )
        private = cast("Inputs", replace(public, vectors=encoder.featurize(private).values))
    inputs = private.concat([public[rows]])
    classes, targets = np.unique(label, return_inverse=True)
    targets = np.append(targets, np.full(size, len(classes)))
    classifier = model.build(
        len(classes) + 1, seed=seed, public_inputs=public, fit_inputs=inputs, cache_dir=cache_dir
    )
    features = trainer.as_inputs(classifier, inputs)
    if is_table and isinstance(features, VectorInputs):
        features, targets = _smooth(features, targets, len(private), seed)
    # The background overlaps the classes, so a validation loss is too noisy for early stopping.
    steps = model.open_set_steps(len(features))
    settings = model.model_copy(update={"max_steps": min(steps, model.max_steps or steps)})
    loss = trainer.hard_label_loss(targets)
    trainer.fit(classifier, features, loss, settings, seed=seed, progress=progress)
    return classifier


def _smooth(
    features: VectorInputs, targets: Int64Array, num_private: int, seed: int
) -> tuple[VectorInputs, Int64Array]:
    """Repeat the leading private rows until they balance the background, and add noise to all.

    Synthetic rows lack a table's interactions, so the odds must be sharp to pick out the realistic
    ones. The noise lets a model train that long without memorizing rows (Bishop, 1995).
    """
    background = np.arange(num_private, len(targets))
    private = np.resize(np.arange(num_private), max(num_private, len(background)))
    rows = np.concatenate([private, background])
    values = features.values[rows]
    rng = make_rng(seed, "", 0, "input noise")
    for block in row_blocks(len(values), 1 + MAX_BACKGROUND_CELLS // values.shape[1]):
        values[block] += TABLE_NOISE * rng.standard_normal(values[block].shape, np.float32)
    return VectorInputs(values), targets[rows]


def predict_odds(classifier: Classifier, inputs: Sequence[Any]) -> Float64Array:
    """Return an open-set model's odds against the background class, shape (num_samples,)."""
    probs = trainer.predict_proba(classifier, inputs)
    odds: Float64Array = probs[:, :-1].sum(axis=1) / np.maximum(probs[:, -1], 1 / MAX_ODDS)
    return np.maximum(odds, MIN_ODDS)
