"""The cache key of an experiment: the settings, data and code that determine its rows.

The key leaves out whatever only the other rows of a scenario read, and the rows' own names. If it
is unclear whether something matters, the key includes it, since that costs only time.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

from fedkd._utils.files import list_files
from fedkd._utils.registry import Registry, plugin_modules
from fedkd._utils.session import current_session
from fedkd.algorithms import ALGORITHMS
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.app.scenario.unused import missing_parts
from fedkd.cache.keys import digest, environment_key, source_hashes
from fedkd.data.types import INPUT_TYPES
from fedkd.federation.privacy.mechanisms import MECHANISMS
from fedkd.federation.releases import STATISTICS
from fedkd.federation.run_directory import Manifest
from fedkd.generators import GENERATORS
from fedkd.methods import METHODS
from fedkd.models import MODELS, parse_teacher, parse_teachers
from fedkd.models.base import ModelConfig
from fedkd.results.stored_settings import flatten_keys

# These settings label the results or ask for others. The key covers plugins by their classes.
_UNRELATED = (
    *("name", "metrics", "baseline", "plugins", "experiments"),
    *("listed_methods", "unread_steps", "listed_rows", "row_names"),
    *("algorithm.display_name", "method.display_name"),
)
# The settings that name a class, which may be a plugin's.
_REGISTRIES: Mapping[str, Registry[Any]] = {
    "algorithm.name": ALGORITHMS,
    "method.name": METHODS,
    "teacher.model": MODELS,
    "student.model": MODELS,
    "privacy.mechanism.name": MECHANISMS,
    "privacy.override.mechanism.name": MECHANISMS,
    "privacy.statistics.name": STATISTICS,
    "data.input_type": INPUT_TYPES,
    "data.transfer.generator": GENERATORS,
}
_INDEX = re.compile(r"\.(\d+|\*)(?=\.)")  # as in `method.0.name`
_PATCH = re.compile(r"^(\w+(\.\w+)+ *=|setattr\()", re.MULTILINE)  # as in `module.function = mine`


def row_key(
    experiment: AnyScenario, seed: int, manifest: Manifest, data: Mapping[str, str]
) -> str | None:
    """Hash everything that an experiment's results depend on.

    Args:
        experiment: One of a scenario's experiments.
        seed: Seed of the run.
        manifest: That of the experiment's prepared directory.
        data: The hash of each dataset in that directory, as the clients and the server get it.

    Returns:
        The key, or None if a teacher function has no ``run.code_version`` to identify it.
    """
    settings = _used_settings(experiment)
    named = ((_REGISTRIES.get(_INDEX.sub("", key)), value) for key, value in settings.items())
    classes = [registry.find(name) for registry, name in named if registry and name]
    classes.append(experiment.plan.generator)
    models = _models(experiment, list(manifest.clients))
    session = current_session()
    has_session_class = any(kind in session.classes.values() for kind in classes)
    has_opaque_code = has_session_class or _has_opaque_teacher(experiment)
    if has_opaque_code and experiment.run.code_version is None:
        return None
    if not has_opaque_code and (session.classes or session.partition):
        # `fedkd.run` makes up a new version for these objects, which this experiment does not use.
        settings["code_version"] = None
    model_files = list_files(file for model in models for file in model.files())
    # The manifest also has the modules of other rows' plugins. This row's are in `code`.
    inputs = [value for name, value in (manifest.inputs or {}).items() if not name.endswith(".py")]
    code = [_user_modules(experiment, classes), source_hashes(sorted(model_files.values()))]
    return digest([environment_key(), seed, sorted(settings.items()), data, inputs, code])


def _used_settings(experiment: AnyScenario) -> dict[str, Any]:
    """Return the resolved settings that an experiment reads, by dotted key."""
    config = experiment.resolved_config()
    unused = list(_UNRELATED)
    if isinstance(experiment, Scenario):
        unused += missing_parts(experiment.model_copy(update={"baseline": ()}), experiment.plan)
    prefixes = tuple(_INDEX.sub("", f"{key}.") for key in unused)
    leaves = flatten_keys(config)
    return {k: value for k, value in leaves if not _INDEX.sub("", f"{k}.").startswith(prefixes)}


def has_unversioned_teacher(scenario: AnyScenario) -> bool:
    """Return whether a teacher could change without any change of the settings or input files."""
    return scenario.run.code_version is None and any(map(_has_opaque_teacher, scenario.experiments))


def _has_opaque_teacher(experiment: AnyScenario) -> bool:
    """Return whether any teacher runs code that may read files or services of its own."""
    if not isinstance(experiment, Scenario):
        return False
    teacher = experiment.plan.teacher
    names = (table.settings.get("model") for table in (teacher, *teacher.override))
    kinds = [MODELS.find(name) for name in names if name]
    return not all(getattr(kind, "is_self_contained", True) for kind in kinds)


def _models(experiment: AnyScenario, clients: list[str]) -> list[ModelConfig]:
    """Return the distinct models of a classification experiment."""
    if not isinstance(experiment, Scenario):
        return []
    models = list(parse_teachers(experiment.plan.teacher, clients))
    if experiment.plan.has_student:
        models.append(parse_teacher(experiment.student, "student"))
    return list({model.model_dump_json(): model for model in models}.values())


def _user_modules(experiment: AnyScenario, classes: list[type | None]) -> list[ModuleType]:
    """Return the modules of those classes that are not fedkd's, and plugins that patch others."""
    modules = [inspect.getmodule(kind) for kind in classes if kind]
    for plugin in plugin_modules(experiment.plugins):
        if _PATCH.search(Path(str(plugin.__file__)).read_text("utf-8")):
            modules.append(plugin)
    return [module for module in modules if module and not module.__name__.startswith("fedkd.")]
