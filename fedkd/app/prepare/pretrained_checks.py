"""Check the models that exist before a run: pretrained teachers and the server's model."""

from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import median

from fedkd.app.prepare.forecast.privacy_units import count_people
from fedkd.app.scenario.config import Scenario
from fedkd.data.samples import format_truncated
from fedkd.data.server_config import ServerConfig
from fedkd.data.split.federated_data import FederatedData
from fedkd.errors import ModelError, Notice, rescope_error_key
from fedkd.federation.releases import EVALUATION
from fedkd.models import ModelConfig, TrainableModel
from fedkd.models.completeness import check_complete
from fedkd.models.serialization import read_metadata
from fedkd.models.teachers.base import PretrainedTeacher

MAX_SIZE_RATIO = 2  # between the size that a client reports and that of its data


def check_pretrained_clients(
    scenario: Scenario, federation: FederatedData, teachers: Sequence[ModelConfig]
) -> list[Notice]:
    """Return warnings about the clients' data, given each client's teacher.

    Raises:
        ModelError: If clients send statistics, but none of them reports a size.
    """
    return list(_check_reported_sizes(scenario, federation, teachers))


def _check_reported_sizes(
    scenario: Scenario, federation: FederatedData, teachers: Sequence[ModelConfig]
) -> Iterator[Notice]:
    """Warn about clients whose statistics would be planned and clipped for the wrong size.

    A client with a pretrained teacher reports ``num_train_samples`` instead of the size of its
    private data. Without that key, it reports the latter only for a synthetic transfer set, and
    otherwise the server assumes the median of the other clients.
    """
    statistics = set(scenario.plan.privacy.released_statistics)
    if not scenario.plan.has_client_data or not statistics - {EVALUATION}:
        return
    people = count_people(scenario, federation)
    actual = {client.name: len(client.train) for client in federation.clients} | people
    reported: dict[str, int | None] = dict(actual)
    is_synthetic = bool(scenario.plan.privacy.generator_statistic)
    for name, teacher in zip(actual, teachers, strict=True):
        if isinstance(teacher, PretrainedTeacher) and name not in people:
            reported[name] = teacher.num_train_samples or (actual[name] if is_synthetic else None)
    known = [size for size in reported.values() if size]
    if not known:
        sizes = format_truncated([f"{name}: {size}" for name, size in actual.items()])
        raise ModelError(
            "Sites with pretrained teachers need $key to send statistics of their data.",
            key="teacher.num_train_samples",
            hint=f"Set it to each site's number of samples ({sizes}).",
        )
    for name, size in actual.items():
        assumed = reported[name] or round(median(known))
        if size and not 1 / MAX_SIZE_RATIO <= assumed / size <= MAX_SIZE_RATIO:
            text = (
                f"{name} has {size:,} samples, but its statistics are planned and clipped for "
                f"{assumed:,}. Set `teacher.num_train_samples = {size}` for this site."
            )
            yield Notice(text, code="wrong_reported_size", shareable=True, client=name)


def check_server_model(
    server: ServerConfig,
    student: TrainableModel,
    class_names: Sequence[str],
    *,
    client_evaluation: bool,
) -> None:
    """Check that the server's own classifier can be a teacher or warm start, as configured.

    Args:
        server: The scenario's ``[server]`` table.
        student: The student's configuration.
        class_names: Names of the federation's classes, in order.
        client_evaluation: Whether the clients rebuild the student from its configuration to
            evaluate it.

    Raises:
        ModelError: If the model at ``server.model_path`` does not match the student's classes,
            model type or, with ``client_evaluation``, architecture settings.
    """
    if server.model_path is None:
        return
    from fedkd.models import saved_classifier  # noqa: PLC0415

    with rescope_error_key("folder", "server.model_path"):
        check_complete(Path(server.model_path))
        saved = read_metadata(Path(server.model_path))
        names = saved_classifier.load_class_names(Path(server.model_path))
    mismatch = partial(ModelError, key="server.model_path", value=server.model_path)
    if names != tuple(class_names):
        raise mismatch(
            f"The model at $key has classes {list(names)}, but the data has {list(class_names)}.",
            code="class_mismatch",
            hint="Select and order the classes with `labels.keep`, or use another model.",
        )
    if not server.starts_students:
        return
    if saved.kind != student.model:
        raise mismatch(
            f"The {saved.kind!r} model at $key cannot initialize a {student.model!r} student.",
            code="model_type_mismatch",
            hint="Set `server.warm_start = false`.",
        )
    with rescope_error_key("folder", "server.model_path"):
        student.load_adapter(Path(server.model_path))
    if not client_evaluation:
        return
    settings = student.model_dump(mode="json")
    for key, value in saved.values.items():
        if settings.get(key, value) != value:
            raise mismatch(
                f"The model at $key has {key} = {value}, but clients would build the student for "
                f"evaluation with {key} = {settings[key]}.",
                code="architecture_mismatch",
                hint=f"Set `student.{key}` to {value!r}.",
            )
