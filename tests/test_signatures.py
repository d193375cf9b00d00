"""Signatures can be inspected, although Python evaluates annotations only when they are read."""

import inspect
from importlib import import_module

import pytest

from fedkd._utils.user_code import parameters_of

PACKAGES = ("", ".losses", ".aggregation", ".calibration", ".metrics", ".flower", ".algorithms")


@pytest.mark.slow
@pytest.mark.parametrize("package", PACKAGES)
def test_public_functions_and_methods_have_signatures(package):
    module = import_module(f"fedkd{package}")
    values = [getattr(module, name) for name in module.__all__]
    members = [m for v in filter(inspect.isclass, values) for m in inspect.getmembers_static(v)]
    methods = [value for name, value in members if not name.startswith("_")]
    functions = list(filter(inspect.isfunction, [*values, *methods]))
    assert len(list(map(inspect.signature, functions))) > 0  # An unknown name raises NameError.


def test_users_function_may_name_a_type_that_only_a_type_checker_imports():
    def network(num_features: Width, num_classes=2) -> Network: ...  # noqa: F821

    assert list(parameters_of(network)) == ["num_features", "num_classes"]
