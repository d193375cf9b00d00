"""Shadow models (Shokri et al., S&P 2017) distilled from a client's released predictions.

They never see the private samples, so they serve as reference models for membership inference.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.seeds import derive_seed, make_rng
from fedkd.models import TrainableModel
from fedkd.models.determinism import single_thread
from fedkd.models.featurized import Subset
from fedkd.models.training import trainer

NUM_SHADOW_MODELS = 4


def shadow_predictions(
    model: TrainableModel,
    transfer: Sequence[str],
    released: Float64Array,
    texts: Sequence[str],
    *,
    seed: int,
    client: str,
) -> Float64Array:
    """Train each shadow model on a random half of the transfer set and predict on ``texts``.

    Args:
        model: Configuration of the shadow models.
        transfer: Public texts for which the client released predictions.
        released: Those predictions, shape (num_transfer, num_classes).
        texts: Texts of the challenge set.
        seed: Seed of the run.
        client: Name of the client or of the aggregate, which selects the random stream.

    Returns:
        Class probabilities, shape (NUM_SHADOW_MODELS, num_texts, num_classes).
    """
    predictions = []
    for index in range(NUM_SHADOW_MODELS):
        rng = make_rng(seed, client, index, "half of a shadow")
        half = np.sort(rng.permutation(len(transfer))[: max(1, len(transfer) // 2)])
        model_seed = derive_seed(seed, client, index, "shadow")
        predictions.append(
            distilled_predictions(model, transfer, released, texts, seed=model_seed, rows=half)
        )
    return np.stack(predictions)


def distilled_predictions(
    model: TrainableModel,
    transfer: Sequence[Any],
    released: Float64Array,
    candidates: Sequence[Any],
    *,
    seed: int,
    rows: Int64Array | None = None,
    cache_dir: Path | None = None,
) -> Float64Array:
    """Distill one model from released predictions, and query it on the candidates.

    Args:
        model: Configuration of the model.
        transfer: The samples for which the client released predictions.
        released: Those predictions, shape (num_transfer, num_classes).
        candidates: The samples to predict.
        seed: Seed for initialization and training.
        rows: Indices of the transfer samples to train on, shape (num_selected,). By default, all.
        cache_dir: Directory for the features of frozen encoders.

    Returns:
        Class probabilities, shape (num_candidates, num_classes).
    """
    rows = np.arange(len(transfer)) if rows is None else rows
    loss = trainer.soft_label_loss(released[rows].astype(np.float32))
    with single_thread():
        shadow = model.build(
            released.shape[1],
            seed=seed,
            public_inputs=transfer,
            fit_inputs=transfer,
            cache_dir=cache_dir,
        )
        inputs = Subset(shadow.featurize(transfer), rows)
        trainer.fit(shadow, inputs, trainer.TargetLoss(loss, released[rows]), model, seed=seed)
        return trainer.predict_proba(shadow, candidates)
