"""Shadow models (Shokri et al., S&P 2017) distilled from a client's released predictions.

They never see the private samples, so they serve as reference models for membership inference.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch.nn import functional

from fedkd._utils.arrays import Float64Array
from fedkd._utils.seeds import derive_seed, make_rng
from fedkd.models import TrainableModel
from fedkd.models.determinism import single_thread
from fedkd.models.inputs import Subset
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
        targets = torch.from_numpy(released[half].astype(np.float32))

        def loss(
            logits: torch.Tensor, indices: torch.Tensor, targets: torch.Tensor = targets
        ) -> torch.Tensor:
            return functional.cross_entropy(logits, targets[indices].to(logits.device))

        model_seed = derive_seed(seed, client, index, "shadow")
        with single_thread():
            shadow = model.build(
                released.shape[1], seed=model_seed, public_inputs=transfer, fit_inputs=transfer
            )
            inputs = Subset(shadow.featurize(transfer), half)
            trainer.fit(
                shadow, inputs, trainer.TargetLoss(loss, released[half]), model, seed=model_seed
            )
            predictions.append(trainer.predict_proba(shadow, texts))
    return np.stack(predictions)
