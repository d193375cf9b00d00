"""Cheap saving and loading of a user's module between the steps of a simulation.

Building a small module, and recording and checking its outputs, takes half as long as a client's
epoch. A simulation's code does not change while it runs, so it does this for a client's first and
last model, and saves snapshots in between. Those are ordinary saved models without the outputs.

Each step still gets a new module with only the saved weights, as it would on Ray or after a crash.
"""

from collections.abc import Hashable
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from torch import nn

from fedkd.cache.memory import SizedCache
from fedkd.models.modules.copying import copy_module
from fedkd.models.modules.model import OUTPUTS_KEY, FactoryClassifier, LinearHeadClassifier
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.serialization import WEIGHTS_FILE, read_metadata, read_weights, write_weights

MAX_TEMPLATE_BYTES = 2**22  # Training a larger module takes far longer than building it.
MAX_CACHED_BYTES = 2**27


def load_snapshot(folder: Path, run_id: Hashable) -> FactoryClassifier:
    """Load the module in ``folder``, whose architecture stays the same for one ``run_id``."""
    if (folder / WEIGHTS_FILE).stat().st_size > MAX_TEMPLATE_BYTES:
        return _load(folder)
    template = _templates(folder, run_id)
    parts: dict[str, Any] = {"module": template.module}
    if isinstance(template, LinearHeadClassifier):
        parts["head"] = template.head  # It must keep sharing the module's layers.
    parts.update(copy_module(nn.ModuleDict(parts)).items())
    classifier = replace(template, **parts)
    classifier.restore(read_weights(folder), read_metadata(folder).values["layers"])
    return classifier


def finish_snapshot(folder: Path) -> None:
    """Record a saved module's outputs, so that loading it notices later changes of its code."""
    if read_metadata(folder).kind != "module":
        return
    outputs = _load(folder).record_outputs()
    if outputs:
        with TemporaryDirectory(dir=folder.parent) as temporary:  # The model must survive a crash.
            write_weights(Path(temporary), read_weights(folder), {OUTPUTS_KEY: outputs})
            Path(temporary, WEIGHTS_FILE).replace(folder / WEIGHTS_FILE)


def _load(folder: Path, *_cache_key: Hashable) -> FactoryClassifier:
    classifier = load_classifier(folder)
    assert isinstance(classifier, FactoryClassifier)
    return classifier


def _num_bytes(classifier: FactoryClassifier) -> int:
    return sum(tensor.nbytes for tensor in classifier.weights.values())


_templates = SizedCache(_load, _num_bytes, MAX_CACHED_BYTES)
