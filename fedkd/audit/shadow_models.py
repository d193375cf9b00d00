"""Shadow models (Shokri et al., S&P 2017): students of what a client released.

They never saw its private rows, so they say what a model without them would answer.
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
from fedkd.training import trainer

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
    """Distill four models from a client's releases and ask them about texts.

    Args:
        model: kind of the shadow models.
        transfer: public texts that the client answered.
        released: its label probabilities for them, (transfer, labels).
        texts: the challenge set.
        seed: the run's seed.
        client: the client's name, or that of the sum over clients.

    Returns:
        Answers (4, texts, labels). Each model has learned from a random half of the public texts of
        its own, so that they differ.
    """
    answers = []
    for number in range(NUM_SHADOW_MODELS):
        draw = make_rng(seed, client, number, "half of a shadow")
        half = np.sort(draw.permutation(len(transfer))[: max(1, len(transfer) // 2)])
        targets = torch.from_numpy(released[half].astype(np.float32))

        def loss(
            logits: torch.Tensor, rows: torch.Tensor, targets: torch.Tensor = targets
        ) -> torch.Tensor:
            return functional.cross_entropy(logits, targets[rows].to(logits.device))

        own_seed = derive_seed(seed, client, number, "shadow")
        with single_thread():
            shadow = model.build(
                released.shape[1], seed=own_seed, public_texts=transfer, fit_texts=transfer
            )
            inputs = Subset(shadow.featurize(transfer), half)
            trainer.fit(shadow, inputs, loss, model, seed=own_seed)
            answers.append(trainer.predict_proba(shadow, texts))
    return np.stack(answers)
