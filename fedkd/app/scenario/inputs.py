"""Hash the files that a simulation reads. Together with its settings, they identify a run."""

from __future__ import annotations

import warnings
from contextlib import suppress
from pathlib import Path

from fedkd._utils.files import hash_files, list_files
from fedkd._utils.registry import plugin_modules
from fedkd.app.scenario.sections import ClassificationTables, TopicTables
from fedkd.cache.keys import function_files, source_files, source_hashes
from fedkd.data.catalog.recipes import bundled_schema
from fedkd.data.readers.sources import resolve_sources
from fedkd.errors import ModelError, ScenarioError
from fedkd.models import MODELS
from fedkd.models.hf.hub import local_model_files
from fedkd.models.teachers.callable import CallableTeacher
from fedkd.topics.config import encoder_names
from fedkd.topics.data.corpus import corpus_files


def input_hashes(scenario: ClassificationTables | TopicTables) -> dict[str, str]:
    """Return the SHA-256 hash of each input file, or a Hub dataset's commit, by name.

    The inputs are the datasets, schema, cost matrix, local models and the user's modules.

    Raises:
        FedkdError: If a dataset cannot be found.
    """
    files, versions = (
        (_topic_files(scenario), {})
        if isinstance(scenario, TopicTables)
        else _classifier_inputs(scenario)
    )
    for module in plugin_modules(scenario.plugins):  # The plugin itself is among the settings.
        files |= list_files(source_files(module)[1:])
    # This process may still run a module's earlier code. Its results must not pass for those of
    # the new code, so they get a hash that a new process will not compute.
    modules = [file for file in files.values() if file.suffix == ".py"]
    for file, (first, now) in zip(modules, source_hashes(modules), strict=True):
        if first != now:
            versions[str(file)] = first + now
            warnings.warn(
                f"{file} was edited, but its earlier code may still run. Restart Python.",
                RuntimeWarning,
                stacklevel=1,
            )
    return hash_files(files, scenario.run.input_dir) | versions


def _topic_files(scenario: TopicTables) -> dict[str, Path]:
    files = corpus_files(scenario.data.source) | local_model_files(encoder_names(scenario.topics))
    if source := scenario.data.transfer.source:
        files |= corpus_files(source)
    return files


def _classifier_inputs(scenario: ClassificationTables) -> tuple[dict[str, Path], dict[str, str]]:
    """Return the local files, and the commits of the Hub datasets."""
    data = scenario.data
    labels = scenario.labels
    files: dict[str, Path] = {}
    commits: dict[str, str] = {}
    splits = {"train", "test", data.transfer.split}
    others = [data.transfer.source]
    saved = None
    if scenario.server is not None:
        splits.add(scenario.server.from_)
        others.append(scenario.server.source)
        saved = scenario.server.model_path
    for source in resolve_sources(data.source):
        files |= source.input_files(splits)
        commits |= source.commit()
    for other in others:
        if other is not None:
            (source,) = resolve_sources(other)
            files |= source.input_files(("train",))
            commits |= source.commit()
    models = (scenario.student, scenario.teacher, *scenario.teacher.override)
    locations = [model.settings.get("name") for model in models]
    names = [labels.matrix, labels.encoder, *locations, saved]
    if schema := bundled_schema(data.schema_ or ""):
        files[f"schemas/{schema.name}"] = schema
    else:
        names.append(data.schema_)
    for function in filter(None, (model.settings.get("function") for model in models)):
        with suppress(ModelError):  # reported when the teacher is checked
            files |= list_files(CallableTeacher(function=function).files())
    functions = (
        model.settings.get(key) for model in models for key in ("factory", "training_step")
    )
    for function in filter(None, functions):
        with suppress(ScenarioError):  # reported when the model is checked
            files |= list_files(function_files(function, "model"))
    for estimator in filter(None, (model.settings.get("estimator") for model in models)):
        table = {"model": "sklearn", "estimator": str(estimator)}
        files |= list_files(MODELS.parse(table, "teacher").files())
    return files | local_model_files(names), commits
