"""A user's PyTorch modules in a Flower app, where every node has its own copy of their code."""

import inspect
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from torch import nn

from fedkd._utils.compute_settings import use_runtime
from fedkd._utils.user_code import Function
from fedkd.app.binding.python_inputs import ScenarioLike
from fedkd.app.binding.python_models import TAG_LENGTH, try_factory
from fedkd.app.prepare.classifier_data import check_student_module
from fedkd.app.run.saved_students import find_student_dir
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.cache.keys import digest
from fedkd.data.split.federated_data import PublicSets
from fedkd.methods import parse_methods
from fedkd.models import parse_model
from fedkd.models.modules.adapter import ModuleClassifier
from fedkd.models.serialization import read_metadata, read_weights


def shared_fingerprint(function: Function, _key: str = "") -> str:
    """Hash source code and layers, so that a node notices if the server has another module."""
    source = ""
    with suppress(OSError, TypeError):  # It is an object, or was typed at a prompt.
        source = inspect.getsource(function)
    module = try_factory(function) or nn.Identity()
    layers = [type(layer).__name__ for layer in module.modules()]
    shapes = [list(p.shape) for p in module.parameters() if not nn.parameter.is_lazy(p)]
    return digest([source, layers, shapes])[:TAG_LENGTH]


def check_module(scenario: AnyScenario, public: PublicSets) -> None:
    """Raise :class:`ScenarioError` if a module does not fit the methods, inputs or classes."""
    if isinstance(scenario, Scenario):
        student = parse_model(scenario.student, "student")
        samples = public.transfer.inputs[:8]
        methods = parse_methods(scenario.method)
        with use_runtime(scenario.run):
            check_student_module(student, methods, samples, len(public.class_names))


def update_module(scenario: ScenarioLike, run: Path) -> None:
    """If the student is a module instance, give it the trained weights, in evaluation mode."""
    student = scenario.get("student") if isinstance(scenario, Mapping) else None
    module = student.get("model") if isinstance(student, Mapping) else student
    if isinstance(module, nn.Module):
        folder = find_student_dir(run, None)
        num_classes = len(read_metadata(folder).class_names)
        module.eval()
        ModuleClassifier(num_classes, module).load_weights(read_weights(folder))
