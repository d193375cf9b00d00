"""Personalize a student in a client's directory, and compare it with the client's own model."""

import logging
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, chdir
from dataclasses import dataclass, field, replace
from datetime import datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd._utils.file_access import check_writable
from fedkd._utils.files import write_text
from fedkd._utils.locks import file_lock
from fedkd._utils.plugins import load_plugins
from fedkd.app.baselines.site_comparison import (
    PersonalizationInputs,
    read_selection,
    read_test_targets,
)
from fedkd.app.baselines.site_outcomes import score_sites
from fedkd.app.deploy.approval.decisions import approved_job, approved_jobs
from fedkd.app.deploy.status import verdict_file
from fedkd.app.deploy.students.fetch import relink
from fedkd.app.deploy.students.job_order import submission_time
from fedkd.app.prepare.fairness import has_enough
from fedkd.app.report.site_summary import summarize_sites
from fedkd.app.report.verdict import site_headline
from fedkd.app.run.task_type import task_from_student
from fedkd.cache.text_embeddings import share_embeddings
from fedkd.data.split.exposure import find_seen
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.distillation.personalize import PersonalizedStudent, fit_personalized
from fedkd.errors import DataError, FedkdError, ModelError, rescope_error_key
from fedkd.federation.client_config import CLIENT_CONFIG_FILE, read_client_config
from fedkd.federation.deployment_settings import (
    CLIENT_CACHE_DIR,
    MODEL_LINK,
    STATE_DIR,
    STUDENT_LINK,
)
from fedkd.federation.run_lookup import completed_seeds
from fedkd.federation.splits import Splits
from fedkd.metrics.site_scores import UNFAIR_TEST_SET
from fedkd.models.personalization.classifier import BLEND_FILE, PersonalizedClassifier
from fedkd.results.seed_result import read_result

logger = logging.getLogger(__name__)
MODELS_DIR = "models"


@dataclass(frozen=True)
class ClientFiles:
    """The paths of a client's data and student.

    Attributes:
        data: The client's directory for one run.
        student: Directory of the global student.
        base: The directory that paths in the client's settings are relative to.
        cache: Directory for the features of private samples, or None to keep them in memory. A
            deployed client must not write to its service's cache: the server could tell how far the
            personalization got from later reply times, or from the disk quota.
        test_target: In a simulation, the test set's unbinned target, shape (num_samples,).
        selection: In a simulation, the run's choice of the client's own model, if it made one.
        has_fair_tests: False if a simulation's scores are only upper bounds.
    """

    data: Path
    student: Path
    base: Path
    cache: Path | None = None
    test_target: Float64Array | None = None
    selection: Mapping[str, AnyArray] = field(default_factory=dict)
    has_fair_tests: bool = True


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
        student = student or seed.main_student
        target = read_test_targets(seed).get(index)
        selection = read_selection(seed, index)
        return ClientFiles(
            seed.client(index),
            student,
            Path.cwd(),
            seed.cache.root,
            target,
            selection,
            not read_result(seed).upper_bound,
        )
    return _find_deployed_client(folder, student)


def job_dir(folder: Path, student: Path) -> Path:
    """Return a deployed client's directory for the run behind ``students/JOB-SEED``."""
    job, _, seed = student.name.rpartition("-")
    return folder / STATE_DIR / job / seed


def _find_deployed_client(folder: Path, student: Path | None) -> ClientFiles:
    """Prefer the data of the student's own job, and else the newest that the client still has."""
    # The jobs of a user's own Flower app have no time, but they are approved as they start.
    approvals = {job: index for index, job in enumerate(approved_jobs(folder))}

    def rank(path: Path) -> tuple[datetime, int]:
        job = path.parents[1].name
        return submission_time(folder, job), approvals.get(job, -1)

    def newest_first(name: str) -> list[Path]:
        return sorted(sorted((folder / STATE_DIR).glob(f"*/*/{name}")), key=rank, reverse=True)

    received = filter(Path.is_dir, [(folder / STUDENT_LINK).resolve(), *newest_first("student")])
    student = student or next(received, None)
    jobs = [file.parent for file in newest_first(CLIENT_CONFIG_FILE)]
    if student is None or not jobs:
        raise DataError(
            "The client in $value has not taken part in a job that sent it a student.",
            value=str(folder),
            code="no_student",
            hint="Approve a job, and download a completed job's student with `fedkd deploy fetch` "
            "or pass one with --student.",
        )
    own_jobs = (student.parent, job_dir(folder, student))
    for job in sorted(jobs, key=lambda job: job not in own_jobs):
        data = job / "private.jsonl"
        if data.is_file() or not data.is_symlink():  # A refresh deletes what the link points to.
            return ClientFiles(job, student, folder)
    raise DataError(
        "The data in $value was refreshed after the client's last job.",
        value=str(folder),
        code="data_refreshed",
        hint="Approve a new job first, or call `fedkd.personalize(student, X, y)` in Python.",
    )


def reuse_job_embeddings(folder: Path) -> AbstractContextManager[None]:
    """Return a context that embeds only the samples which a deployed client's jobs have not."""
    return share_embeddings(folder.resolve() / STATE_DIR / CLIENT_CACHE_DIR)


def personalize_client(
    files: ClientFiles, target: Path
) -> tuple[PersonalizedStudent, dict[str, Any]]:
    """Save a client's personalized student in ``target``. No ledger or job is changed.

    Returns:
        The student, and its comparison on the client's test set in the form of
        ``SeedResult.sites``.

    Raises:
        DataError: If ``target`` has files, but no earlier personalized student.
        ModelError: If the student has other classes than the client.
    """
    target = target.absolute()
    check_writable(target, is_dir=True)
    is_earlier = (target / BLEND_FILE).is_file()
    if target.exists() and any(target.iterdir()) and not is_earlier:
        message = "The output directory $value is not empty. Choose another one."
        raise DataError(message, key="TARGET", value=str(target))
    config = read_client_config(files.data)
    target.parent.mkdir(parents=True, exist_ok=True)
    with (
        share_embeddings() if files.cache else reuse_job_embeddings(files.base),
        chdir(files.base),
        rescope_error_key("model", "teacher"),
        TemporaryDirectory(prefix=".", dir=target.parent) as staging,
    ):
        load_plugins(config.plugins)
        student = TrainedClassifier.load(files.student)
        if student.class_names != tuple(config.class_names):
            message = "The student's classes are $value, but this client's data has other ones."
            raise ModelError(message, key="student", value=list(student.class_names))
        site = PersonalizationInputs.read(files.data, student.spec, files.cache)
        site = replace(site, selection=files.selection).with_test_target(files.test_target)
        is_fair = files.has_fair_tests
        if config.deployed:  # A simulation has already chosen its test samples.
            site, is_fair = _keep_fair_tests(site, files)
        train, test = site.fine_samples
        result, recipe = fit_personalized(student, train, site.own_model, site.queries, test)
        own = None
        if recipe is None:
            own = site.predict_pretrained(site.test.inputs)
        elif len(site.test):
            fitted = result.model.own if isinstance(result.model, PersonalizedClassifier) else None
            own = site.predict(fitted or recipe.fit(site.train), site.test.inputs)
        positive = student.rule.positive
        shared, personalized = (site.predict(m.model, site.test.inputs) for m in (student, result))
        if result.blend.temperature and site.can_calibrate_on_test:
            personalized = site.calibrate_out_of_fold(personalized, result.blend)
        outcomes = site.outcomes(shared, own, personalized, result.blend)
        unfair = {} if is_fair else {config.name: UNFAIR_TEST_SET}
        comparison = score_sites({config.name: [outcomes]}, positive, student.bins, unfair)
        # A new directory only appears once it is complete, since a service may be stopped.
        saved = target if target.exists() else Path(staging) / "model"
        result.save(saved)
        saved.rename(target)
    return result, comparison


def _keep_fair_tests(
    site: PersonalizationInputs, files: ClientFiles
) -> tuple[PersonalizationInputs, bool]:
    """Drop the test samples that its jobs have seen, if enough remain. Also return whether so."""
    if not len(site.test):
        return site, True
    job = approved_job(files.base, files.data.parent.name)
    earlier = Splits(files.data.parents[1]).look_up(
        job.ancestors if job else (), files.data / "test.jsonl"
    )
    is_fair = ~(find_seen(site.test, [site.train]) | earlier["trained"])
    if not has_enough(is_fair):
        return site, False
    return replace(site, test=site.test.select(np.flatnonzero(is_fair))), True


def describe_gain(comparison: Mapping[str, Any], class_names: Sequence[str]) -> str:
    """Return the verdict on the comparison that :func:`personalize_client` has made."""
    sites = summarize_sites([comparison], class_names)
    assert sites is not None
    return " ".join(site_headline(sites))


def save_client_model(folder: Path, student: Path) -> None:
    """Store the client's own model in ``models/JOB-SEED``, and point the link ``model`` at it.

    It needs a classification job that the client took part in. A failure may depend on the private
    data, so it is only logged.

    Args:
        folder: The client's directory.
        student: One of its ``students``.
    """
    folder = folder.resolve()
    config_file = job_dir(folder, student) / CLIENT_CONFIG_FILE
    if not config_file.is_file() or task_from_student(student).name == "topics":
        return
    target = folder / MODELS_DIR / student.name
    with file_lock(folder / STATE_DIR / "models.lock"):
        try:
            if not (target / BLEND_FILE).is_file():
                model, comparison = personalize_client(find_client(folder, None, student), target)
                verdict = describe_gain(comparison, model.class_names)
                write_text(verdict_file(target), verdict)
                is_complete = model.blend.intercept and model.is_calibrated
                level = logging.INFO if is_complete else logging.WARNING
                logger.log(level, "Saved this client's model in %s. %s", target, model.describe())
            relink(folder / MODEL_LINK, target)
        except FedkdError as error:
            logger.warning("The student was not personalized. %s", error)
