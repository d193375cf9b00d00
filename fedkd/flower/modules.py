"""A user's PyTorch module as a model type. Every party has its own copy of the module's code."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any, Literal

import numpy as np
from pydantic import Field
from torch import nn

from fedkd._utils.cache.keys import digest
from fedkd._utils.session import Session, current_session
from fedkd.app.experiment.python_inputs import ScenarioLike
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.data.federation import PublicSets
from fedkd.data.types.table import TableRows
from fedkd.distillation.students import ModuleClassifier, ModuleConfig, RawInputs, check_outputs
from fedkd.errors import ArgumentError
from fedkd.methods import parse_methods
from fedkd.models.serialization import read_metadata, read_weights, save_classifier

NAME = "module"


class PortableClassifier(ModuleClassifier):
    """A module that reads a scenario's samples, and is saved like a built-in classifier."""

    def featurize(self, inputs: Any) -> RawInputs:
        """Return the texts, or a table's unscaled cells of shape (num_samples, num_columns)."""
        if not isinstance(inputs, TableRows):
            return RawInputs(list(inputs))
        if len(inputs.numeric) < len(inputs.columns):
            message = "$key is a module, so all input columns must be numeric."
            raise ArgumentError(message, key="student", hint="Encode them, or use 'mlp'.")
        # An error for a missing cell would reveal it, even under DP.
        return RawInputs(np.nan_to_num(np.asarray(inputs.numbers, np.float32)))

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the class names and every tensor, even those that layers share."""
        weights = {name: tensor.clone() for name, tensor in self.weights.items()}
        save_classifier(self, folder, class_names, NAME, weights)


class PortableModule(ModuleConfig):
    """The model type of copies of the session's module, which start from its weights."""

    input_types = ("text", "table")
    is_portable = True

    model: Literal["module"] = "module"
    architecture: str = Field(description="Hash of the module's layer types and weight shapes.")

    def open_set_model(self) -> None:
        """Select the input type's default model, since the module has no spare output."""

    def build(self, num_classes: int, **_: Any) -> PortableClassifier:
        """Copy the module, which :func:`check_module` has tried on public samples."""
        return PortableClassifier(num_classes, deepcopy(_bound_module()))

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> PortableClassifier:
        """Load saved weights into a copy of the module."""
        num_classes = len(read_metadata(folder).class_names)
        classifier = PortableClassifier(num_classes, deepcopy(_bound_module()).eval())
        classifier.load_weights(read_weights(folder))
        return classifier


def bind_module(scenario: ScenarioLike, session: Session) -> ScenarioLike:
    """Replace a module as the ``student`` by its model type, which is also the default teacher."""
    if not isinstance(scenario, Mapping):
        return scenario
    student = scenario.get("student")
    table = student if isinstance(student, Mapping) else {"model": student}
    module = table.get("model")
    if not isinstance(module, nn.Module):
        return scenario
    session.classes[NAME] = PortableModule
    session.functions[NAME] = module
    layers = [type(layer).__name__ for layer in module.modules()]
    shapes = [list(tensor.shape) for tensor in module.state_dict().values()]
    settings = {**table, "model": NAME, "architecture": digest([layers, shapes])}
    if "teacher.model" in scenario:
        return {**scenario, "student": settings}
    return {"teacher": settings, **scenario, "student": settings}


def check_module(scenario: AnyScenario, public: PublicSets) -> None:
    """Raise :class:`ArgumentError` if a module does not fit the methods, inputs or classes."""
    if not isinstance(scenario, Scenario) or scenario.student.model != NAME:
        return
    for method in parse_methods(scenario.method):
        if not method.requirements.one_output_per_class:
            message = f"$key must be built in for {method.name}, which has outputs for each reply."
            raise ArgumentError(message, key="student", hint="Use a model type such as 'mlp'.")
    classifier = PortableClassifier(len(public.class_names), _bound_module())
    samples = classifier.featurize(public.transfer.inputs[:8]).values
    check_outputs(classifier.module, samples, classifier.num_classes)


def update_module(student: Path) -> None:
    """Load the saved student into the user's own module, and put that in evaluation mode."""
    num_classes = len(read_metadata(student).class_names)
    ModuleClassifier(num_classes, _bound_module().eval()).load_weights(read_weights(student))


def _bound_module() -> nn.Module:
    module = current_session().functions[NAME]
    assert isinstance(module, nn.Module), "set by bind_module"
    return module
