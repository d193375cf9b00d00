"""The controls of a topic model: the best site alone, the pooled documents, and no teachers.

The first two need the private documents, so only simulations have them. The same holds for the
sizes of the students' topics, which are counted here so that no client has to release more.
"""

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.seeds import derive_seed
from fedkd.app.prepare.topic_data import topic_algorithm
from fedkd.app.scenario.config import TopicScenario
from fedkd.data.samples import Samples
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.tasks import TOPIC_MODEL, Task, run_tasks
from fedkd.models.determinism import single_thread
from fedkd.results.seed_result import read_result
from fedkd.students.topic_scores import REFERENCE_FILE, TopicScorer
from fedkd.topics.config import TopicModelConfig
from fedkd.topics.data.vocabulary import Vocabulary, pooled_vocabulary
from fedkd.topics.data.words import Documents
from fedkd.topics.topic_model import load_topic_model

BEST_SITE = "best site alone"
POOLED = "pooled"
UNDISTILLED = "without teachers"
MAX_SITES = 10  # Only the largest sites train alone, since a smaller one is hardly the best.
_MARKER = "controls-done"
_METRICS = ("npmi", "c_v", "diversity", "accuracy", "nmi")


def add_baselines(scenario: TopicScenario, seed: int, folder: RunDirectory) -> None:
    """Add each algorithm's controls, and the sizes of the topics, to a completed seed's result."""
    if has_baselines(scenario, folder):
        return
    result = read_result(folder)
    names = list(result.clients)
    largest = sorted(names, key=lambda name: -result.clients[name]["num_samples"])[:MAX_SITES]
    reads = [folder.clients, folder.public, folder.manifest, folder.test_labels]
    reads += [folder.root / REFERENCE_FILE]
    baselines: dict[str, dict[str, Any]] = {}
    for experiment in scenario.experiments:
        algorithm = topic_algorithm(experiment)
        student = folder.student(algorithm.row_names[0]).resolve()
        sites = [names.index(name) for name in largest]
        arguments = experiment, folder, student, seed
        task = partial(
            Task, model=TOPIC_MODEL, uses_gpu=algorithm.trains_networks, reads=[*reads, student]
        )
        pooled, undistilled, *alone = run_tasks(
            [
                task(_score_control, (*arguments, None), f"seed {seed}, {POOLED}"),
                task(_score_undistilled, arguments, f"seed {seed}, {UNDISTILLED}"),
                *(task(_score_control, (*arguments, i), f"seed {seed}, {names[i]}") for i in sites),
            ]
        )
        # Each metric takes its best site. That favors the control, which no real site could choose.
        scores = {key: [row[key] for row in alone if row.get(key) is not None] for key in _METRICS}
        best = {key: max(values) for key, values in scores.items() if values}
        is_teacher = len(names) == 1 and algorithm.trains_networks
        prefix = f"{algorithm.key}: " if len(scenario.experiments) > 1 else ""
        rows = {
            UNDISTILLED: undistilled,
            "teacher" if is_teacher else BEST_SITE: best,
            POOLED: pooled,
        }
        baselines |= {prefix + name: row for name, row in rows.items() if row}
    students = {name: folder.student(name).resolve() for name in result.methods}
    counts = (
        Task(
            _count_documents,
            (scenario, folder, student),
            f"seed {seed}, sizes of {name}",
            model=TOPIC_MODEL,
            uses_gpu=any(topic_algorithm(part).trains_networks for part in scenario.experiments),
            reads=[*reads, student],
        )
        for name, student in students.items()
    )
    methods = {
        name: {**result.methods[name], "size_by_topic": sizes}
        for name, sizes in zip(students, run_tasks(counts), strict=True)
    }
    replace(result, methods=methods, baselines=baselines).write()
    (folder.root / _MARKER).touch()


def has_baselines(scenario: TopicScenario, folder: RunDirectory) -> bool:
    """Return whether a seed's result includes the controls."""
    return (folder.root / _MARKER).is_file()


def _private_documents(
    scenario: TopicScenario, folder: RunDirectory, site: int | None = None
) -> Documents:
    """Return the training documents of one ``site`` or, with None, of all, as each reads them."""
    indices = range(len(folder.read_manifest().clients)) if site is None else [site]
    datasets = (Samples.read(folder.client(index) / "private.jsonl") for index in indices)
    read = partial(Documents.read, settings=scenario.topics.preprocessing)
    parts = [read(data.inputs, people=data.group) for data in datasets]
    return Documents.concat(parts)


@single_thread()
def _count_documents(scenario: TopicScenario, folder: RunDirectory, student: Path) -> list[int]:
    """Count the sites' documents by their largest topic.

    The counts go into shareable files, so they are totals: they do not say which site has a theme.
    """
    documents = _private_documents(scenario, folder)
    proportions = load_topic_model(student).proportions(documents, folder.cache.root)
    # A document without a known word has equal proportions, and would count for the first topic.
    largest = proportions[np.ptp(proportions, axis=1) > 0].argmax(axis=1)
    return [int(count) for count in np.bincount(largest, minlength=proportions.shape[1])]


@single_thread()
def _score_undistilled(
    scenario: TopicScenario, folder: RunDirectory, student: Path, seed: int
) -> dict[str, Any]:
    """Return the metrics of the student on the public documents alone, if it is distilled."""
    algorithm = topic_algorithm(scenario)
    if not algorithm.needs_queries:
        return {}
    saved = load_topic_model(student)
    public = algorithm.read(folder.public_inputs("transfer"))
    vocabulary = Vocabulary(saved.vocabulary, saved.idf)
    model = algorithm.fit_alone(public, vocabulary, None, seed, folder.cache.root)
    return TopicScorer(folder, scenario.topics.preprocessing).score(model) if model else {}


@single_thread()
def _score_control(
    scenario: TopicScenario, folder: RunDirectory, student: Path, seed: int, site: int | None
) -> dict[str, Any]:
    """Train a model on one ``site``'s documents or, with None, on all, and return its metrics."""
    algorithm = topic_algorithm(scenario)
    names = list(folder.read_manifest().clients)
    teacher: TopicModelConfig | None = None
    if site is not None:
        teacher = scenario.topics.teacher.for_client(site, names[site])
    elif scenario.topics.centralized:  # The student already has all documents.
        return {}
    public = folder.public_inputs("transfer") if site is None else ()
    parts = [_private_documents(scenario, folder, site), algorithm.read(public)]
    saved = load_topic_model(student)
    # With this seed, a site's own model is the teacher that it has trained in the run.
    seed = derive_seed(seed, "" if site is None else names[site], 0, "topic teacher")
    documents = Documents.concat(parts)
    vocabulary = Vocabulary(saved.vocabulary, saved.idf)
    if site is None:  # The student's vocabulary would hide what withholding rare words costs.
        vocabulary = pooled_vocabulary(documents, scenario.plan.topics.vocabulary, vocabulary)
    model = algorithm.fit_alone(documents, vocabulary, teacher, seed, folder.cache.root)
    return TopicScorer(folder, scenario.topics.preprocessing).score(model) if model else {}
