"""Personalize a student in a client's directory, and compare it with the client's own model."""

from __future__ import annotations

import shutil
from contextlib import chdir
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import check_writable, read_json_or_none
from fedkd._utils.registry import load_plugins
from fedkd.app.deploy.settings import STATE_DIR
from fedkd.app.tasks.classification.sites import Site, read_test_targets, score_site
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.distillation.personalize import PersonalizedStudent, fit_personalized
from fedkd.errors import DataError, ModelError, rescope_error_key
from fedkd.federation.protocol.client_config import CLIENT_CONFIG_FILE, read_client_config
from fedkd.federation.run_directory import completed_seeds
from fedkd.models.personalization.classifier import KIND
from fedkd.models.serialization import METADATA_FILE


@dataclass(frozen=True)
class ClientFiles:
    """Where a client's data and student are.

    Attributes:
        data: The client's directory for one run.
        student: Directory of the global student.
        base: The directory that paths in the client's settings are relative to.
        cache: Directory for the features of private samples.
        test_target: In a simulation, the test set's unbinned target, shape (num_samples,).
    """

    data: Path
    student: Path
    base: Path
    cache: Path
    test_target: Float64Array | None = None


def find_client(folder: Path, name: str | None, student: Path | None) -> ClientFiles:
    """Locate a deployed client's newest job, or the client ``name`` of a simulated run.

    Raises:
        DataError: If there is no such client, or it has no student and none is given.
    """
    folder = folder.absolute()
    student = student and student.absolute()
    if not (folder / "client.toml").is_file():
        seed = completed_seeds(folder)[0]
        if student is None:
            seed.require_student()
        names = list(seed.read_manifest().clients)
        if name not in names or not seed.client(names.index(name)).is_dir():
            message = "$key must name a simulated client of this run, but it is $value."
            hint = f"Clients: {', '.join(names)}. In a deployment, pass the client's directory."
            raise DataError(message, key="--client", value=name, hint=hint)
        index = names.index(name)
        student = student or seed.root / "student"
        target = read_test_targets(seed).get(index)
        return ClientFiles(seed.client(index), student, Path.cwd(), seed.cache.root, target)
    marker = CLIENT_CONFIG_FILE if student else "student"
    found = sorted((folder / STATE_DIR).glob(f"*/*/{marker}"), key=lambda p: p.stat().st_mtime_ns)
    if not found:
        raise DataError(
            "The client in $value has not taken part in a job that sent it a student.",
            value=str(folder),
            code="no_student",
            hint="Download a completed job's student with `fedkd deploy fetch`, or approve a job "
            "and pass its student with --student.",
        )
    return ClientFiles(found[-1].parent, student or found[-1], folder, folder / STATE_DIR / "cache")


def personalize_client(
    files: ClientFiles, target: Path
) -> tuple[PersonalizedStudent, dict[str, Any]]:
    """Save a client's personalized student in ``target``. No ledger or job is changed.

    Returns:
        The student, and its comparison on the client's test set in the form of
        ``SeedResult.sites``.

    Raises:
        DataError: If ``target`` has other files than an earlier personalized student.
        ModelError: If the student has other classes than the client.
    """
    target = target.absolute()
    check_writable(target, is_dir=True)
    is_earlier = (read_json_or_none(target / METADATA_FILE) or {}).get("kind") == KIND
    if target.exists() and any(target.iterdir()) and not is_earlier:
        message = "The output directory $value is not empty. Choose another one."
        raise DataError(message, key="TARGET", value=str(target))
    config = read_client_config(files.data)
    with chdir(files.base), rescope_error_key("model", "teacher"), TemporaryDirectory() as staging:
        load_plugins(config.plugins)
        student = TrainedClassifier.load(files.student)
        if config.label_set or student.class_names != tuple(config.class_names):
            message = "The student's classes are $value, but this client's data has other ones."
            raise ModelError(message, key="student", value=list(student.class_names))
        site = Site.read(files.data, student.spec, files.cache).with_test_target(files.test_target)
        result, recipe = fit_personalized(student, site.train, site.own_model)
        own = None
        if recipe is None:
            own = site.predict_pretrained()
        elif len(site.test):
            own = site.predict(result.model.own or recipe.fit(site.train), site.test)
        positive = student.rule.positive
        probs = site.predict(student.model, site.test)
        entry = score_site([site.outcomes(probs, own, result.blend)], positive, student.bins)
        result.save(staging)
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(staging, target)  # with the directory's mode, which is owner-only
    return result, {"positive": positive, "clients": {config.name: entry}}
