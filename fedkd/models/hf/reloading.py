"""Load new weights into a copy of the network that this process has built before.

A run loads a model for every client and round, and these differ only in their weights. Building the
network and the tokenizer takes several times as long as reading those. A process therefore keeps
the *skeletons* of its last few models, which have no weights and so nothing private.
"""

import copy
from collections.abc import Callable, Hashable
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from fedkd._utils.compute_settings import RUNTIME
from fedkd._utils.file_hashes import hash_file
from fedkd.models.hf.checkpoint import checkpoint_fingerprint
from fedkd.models.hf.classifier import TransformerClassifier
from fedkd.models.hf.pooled import PooledNetwork
from fedkd.models.serialization import CONFIG_FILE, METADATA_FILE, WEIGHTS_FILE, read_weights

MAX_SKELETONS = 4
_skeletons: dict[Hashable, TransformerClassifier] = {}


def reload(folder: Path, load: Callable[[Path], TransformerClassifier]) -> TransformerClassifier:
    """Return the same as ``load(folder)``, but in a run call that only once per architecture.

    Such models share their tokenizer, so those that a user loads after the run do not come here.
    """
    is_plain = (folder / CONFIG_FILE).is_file() and (folder / WEIGHTS_FILE).is_file()
    if RUNTIME.get() is None or not is_plain:
        return load(folder)
    saved = read_weights(folder)
    layout = tuple((name, weight.shape, weight.dtype) for name, weight in sorted(saved.items()))
    key = hash_file(folder / METADATA_FILE), checkpoint_fingerprint(folder, weights=False), layout
    if (skeleton := _skeletons.get(key)) is not None:
        module = copy.deepcopy(skeleton.module)
        state = _unpack(module, saved)
        if state is not None:
            module.load_state_dict(state, strict=False, assign=True)
            return replace(skeleton, module=module)
    classifier = load(folder)
    state = _unpack(classifier.module, saved)
    if state is not None:
        weights = (x for name, x in classifier.module.named_parameters() if name in state)
        empty: dict[int, Any] = {id(x): nn.Parameter(x.to("meta")) for x in weights}
        _skeletons[key] = replace(classifier, module=copy.deepcopy(classifier.module, empty))
        for oldest in list(_skeletons)[:-MAX_SKELETONS]:
            _skeletons.pop(oldest, None)
    return classifier


def _unpack(module: nn.Module, saved: dict[str, Tensor]) -> dict[str, Tensor] | None:
    """Return a file's weights by their names in ``module``, or None if they need a loader."""
    own = module.state_dict()
    if isinstance(module, PooledNetwork):
        state = module.from_stock_weights(saved)
        own = {name: x for name, x in own.items() if not name.startswith("backbone.pooler.")}
    else:
        state = saved
    # Transformers ties some weights, and renames or casts others.
    if state is None or state.keys() != own.keys():
        return None
    return state if all(state[name].dtype == x.dtype for name, x in own.items()) else None
