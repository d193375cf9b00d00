"""Runs without a test set, including distillation of pretrained teachers on unlabeled texts."""

from collections.abc import Sequence
from typing import Any

from fedkd.app.scenario.config import Scenario
from fedkd.data.class_overlap import as_inline_table, find_lookalikes, unite_classes
from fedkd.data.class_table import NO_CLASSES, are_placeholders
from fedkd.data.config import DataConfig
from fedkd.data.samples import Samples
from fedkd.data.split.corpus import Corpus, load_unlabeled
from fedkd.data.split.federated_data import ClientDataset, FederatedData
from fedkd.data.split.server_data import ServerDataset, split_server_data
from fedkd.data.split.transfer import TransferSplit, held_out_start, unique_indices
from fedkd.errors import DataError, ModelError, ScenarioError, rescope_error_key
from fedkd.models import ModelConfig, parse_teachers
from fedkd.models.teachers.base import PretrainedTeacher, model_errors
from fedkd.models.teachers.class_names import SeenNames, merge_spellings
from fedkd.models.teachers.label_maps import mapped_names


def check_held_out(scenario: Scenario, num_transfer: int) -> None:
    """Raise :class:`DataError` if a run without a test set has too few samples to hold some out."""
    if scenario.data.has_test_set or not scenario.plan.has_student:
        return
    held_out_start(num_transfer)
    try:
        held_out_start(scenario.plan.teacher_rounds.num_queries(num_transfer))
    except DataError as error:
        message = "$key is $value, too few to hold out a fifth of them in place of a test set."
        key = "algorithm.samples_per_round"
        raise DataError(message, key=key, value=error.value, hint="Increase it.") from error


def build_unlabeled_federation(scenario: Scenario, seed: int) -> FederatedData:
    """Use the distinct texts of ``data.source`` as the transfer set. Clients get no data.

    Raises:
        ScenarioError: If a simulated teacher needs training, or the order of the classes is
            undefined.
    """
    data = scenario.data
    names = scenario.placeholder_clients()
    teachers = parse_teachers(scenario.plan.teacher, names)
    for teacher in teachers:
        if not isinstance(teacher, PretrainedTeacher) and scenario.plan.has_client_data:
            message = "$key is $value, which cannot be trained without labels."
            hint = (
                "Use a pretrained teacher such as 'frozen', or deploy (`run.backend = 'remote'`)."
            )
            raise ScenarioError(message, key="teacher.model", value=teacher.model, hint=hint)
    from fedkd.app.prepare.brought_sites import without_sites  # noqa: PLC0415  # imports pandas

    transfer, warnings = load_transfer_set(data, seed)
    classes = scenario.labels.keep or _infer_classes(
        without_sites(scenario, teachers, transfer), transfer.inputs
    )
    check_classes(classes)
    for key in ("values", "coordinates"):
        if isinstance(getattr(scenario.labels, key), tuple) and not scenario.labels.keep:
            message = "$key is a list, so `labels.keep` must define the order of the classes."
            raise ScenarioError(message, key=f"labels.{key}")
    clients = tuple(ClientDataset(name, transfer.select([]), transfer.select([])) for name in names)
    server, notes = load_server_data(scenario, classes, transfer, seed)
    table = NO_CLASSES.with_settings(scenario.labels)
    return FederatedData(
        classes, None, None, clients, transfer, (*warnings, *notes), server, class_table=table
    )


def load_server_data(
    scenario: Scenario, classes: tuple[str, ...], transfer: Samples, seed: int
) -> tuple[ServerDataset | None, tuple[str, ...]]:
    """Read ``server.source`` in a run whose ``data.source`` is unlabeled.

    Args:
        scenario: The scenario.
        classes: The class names, in label order.
        transfer: The transfer set, whose duplicates the server skips.
        seed: Random seed of the validation split.

    Returns:
        The server's labeled data, or None without a ``[server]`` table, and any warnings.
    """
    if scenario.server is None:
        return None, ()
    empty = transfer.select([])
    table = NO_CLASSES.with_settings(scenario.labels)
    corpus = Corpus(classes, {"train": transfer, "test": empty}, None, None, (), class_table=table)
    public = TransferSplit(transfer, empty, ())
    split = split_server_data(
        corpus, public, scenario.data, scenario.labels, scenario.server, seed=seed
    )
    return split.dataset, split.warnings


def load_transfer_set(data: DataConfig, seed: int) -> tuple[Samples, tuple[str, ...]]:
    """Return the shuffled distinct texts of an unlabeled ``data.source``, and any warnings."""
    samples, warnings = load_unlabeled(data.source, data)
    indices, _ = unique_indices(samples, seed, {})
    transfer = samples.select(indices[: data.max_samples][: data.transfer.max_samples])
    return transfer, warnings


def check_classes(classes: tuple[str, ...]) -> tuple[str, ...]:
    """Return the class names, or raise :class:`ScenarioError` if they cannot define a task."""
    if len(set(classes)) < max(len(classes), 2):
        message = "Set $key to two or more distinct class names. The classes found are $value."
        raise ScenarioError(message, key="labels.keep", value=list(classes))
    return classes


def _read_class_names(teacher: PretrainedTeacher, inputs: Sequence[Any]) -> tuple[str, ...]:
    """Return a teacher's class names before ``label_map``, or () if its outputs have none."""
    with rescope_error_key("model", "teacher"), model_errors(teacher):
        names = teacher.class_names or teacher.predict_raw(teacher.trial_samples(inputs))[0] or ()
    if isinstance(names, SeenNames):
        message = "The teacher's answers each name only some classes, so $key must list them all."
        raise ModelError(message, key="labels.keep")
    return tuple(merge_spellings(names, [n for n in names if n == n.strip()]).values())


def _infer_classes(teachers: Sequence[ModelConfig], inputs: Sequence[Any]) -> tuple[str, ...]:
    """Return the classes of all teachers after ``label_map``, or () if none has any."""
    found = []
    for teacher in teachers:
        if isinstance(teacher, PretrainedTeacher):
            names = _read_class_names(teacher, inputs)
            if not names:
                message = "The teacher's outputs have no names. List them in order in $key."
                raise ModelError(message, key="teacher.class_names")
            mapped = (n for name in names for n in mapped_names(name, teacher.label_map))
            found.append(tuple(dict.fromkeys(mapped)))
    united = unite_classes(found) if found else ()
    has_placeholders = any(map(are_placeholders, found))
    if united is None or (has_placeholders and len(set(map(frozenset, found))) > 1):
        message = "The teachers may name the same classes differently: $value."
        pairs = find_lookalikes(found)
        line = f" = {as_inline_table(pairs)}" if pairs else ""
        hint = f"Align them with `teacher.label_map{line}`, or list all classes in `labels.keep`."
        if has_placeholders:
            hint += " Replace names such as LABEL_0 by setting `teacher.class_names`."
        raise ModelError(message, key="teacher.label_map", value=sorted(set(found)), hint=hint)
    return united
