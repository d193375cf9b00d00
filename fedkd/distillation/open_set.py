"""The :func:`open_set_odds` function, which computes a client's instance weights in memory."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch

from fedkd._utils.arrays import Float32Array
from fedkd._utils.host_process import own_process
from fedkd.data.types.dataset_items import read_dataset
from fedkd.distillation.augmentation import unwrap
from fedkd.distillation.inputs import default_columns, read_typed
from fedkd.distillation.students import ModuleConfig, parse_student
from fedkd.errors import ArgumentError, ArgumentTypeError
from fedkd.models.open_set_model import fit_open_set, open_set_config, predict_odds


@own_process()
def open_set_odds(
    private: Any,
    labels: Any,
    transfer: Any,
    model: str | Mapping[str, Any] | None = None,
    *,
    input_column: str | Sequence[str] = "text",
    groups: Any = None,
    min_document_frequency: int = 2,
    seed: int = 0,
) -> Float32Array:
    """Estimate how typical each transfer sample is of a client's data, shape (num_samples,).

    Trains a classifier with the transfer set as an extra class (compare Diao et al., 2023). Stack
    the clients' results as columns and pass them as ``odds`` to ``distill`` or ``soft_labels``.

    Like a scenario's client, it first removes the words and table categories that too few people
    have, since a query would find them. This is not differential privacy: numbers, images, the
    texts of a sentence encoder (as ``encoder`` or ``transformer``) and rare combinations of common
    words are still learned.

    Args:
        private: The client's training inputs, in any format that ``distill`` accepts.
        labels: Their class names or indices, shape (num_private,).
        transfer: The public transfer set, or the result of ``augment``.
        model: A built-in model type or its settings, by default ``bow`` or ``mlp``.
        input_column: The input column of a DataFrame or Dataset, or a list for pairs or tables.
        groups: The ID of each private sample's person, shape (num_private,). By default, each
            sample is another person.
        min_document_frequency: Number of people who must have a word or category. 1 keeps all.
        seed: Seed of initialization and shuffling.

    Raises:
        ValueError: If a dataset is empty, its inputs, labels or groups do not match, or
            ``min_document_frequency`` is not a positive integer.
        TypeError: If ``model`` is not a built-in network.

    Example:
        >>> private = ["good film", "long film", "sad film", "old film", "dull film"]
        >>> odds = open_set_odds(private, [0] * 5, ["fine film", "rainy day"])
        >>> bool(odds[0] > odds[1])
        True
    """
    if not isinstance(min_document_frequency, int | np.integer) or min_document_frequency < 1:
        message = "$key must be a positive integer, got $value."
        raise ArgumentError(message, key="min_document_frequency", value=min_document_frequency)
    transfer, _ = unwrap(transfer)
    input_column = default_columns(transfer, input_column)
    config, public, spec = parse_student(model, transfer, input_column)
    own, _ = read_typed(read_dataset(private, "private"), input_column, "private")
    if isinstance(config, ModuleConfig) or not config.uses_gradients:
        raise ArgumentTypeError("$key must be a built-in network such as 'mlp'.", key="model")
    if not (own and public) or own.name != public.name:
        raise ArgumentError("$key and `transfer` need samples of the same kind.", key="private")
    if np.shape(labels) != (len(own),):
        raise ArgumentError(f"$key must have shape ({len(own)},).", key="labels")
    if groups is not None and np.shape(groups) != (len(own),):
        raise ArgumentError(f"$key must have shape ({len(own)},).", key="groups")
    with torch.enable_grad():
        trained = fit_open_set(
            open_set_config(config, public),
            spec.conform(own, "private"),
            labels,
            public,
            min_document_frequency=min_document_frequency,
            groups=() if groups is None else list(map(str, groups)),
            seed=seed,
        )
    return predict_odds(trained, public).astype(np.float32)
