"""The registries of built-in methods, models and privacy mechanisms."""

import pytest

from fedkd.federation.privacy.mechanisms import MECHANISMS
from fedkd.methods import METHODS
from fedkd.models import MODELS


@pytest.mark.parametrize("registry", [METHODS, MODELS, MECHANISMS], ids=lambda r: r.package)
def test_every_builtin_path_resolves_to_the_class_with_that_name(registry):
    for name, builtin in registry.built_in().items():
        assert issubclass(builtin, registry.base)
        assert builtin.model_fields[registry.key].default == name
