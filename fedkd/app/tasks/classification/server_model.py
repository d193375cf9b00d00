"""Validate the server model: the student architecture trained on the server's labeled data.

In the KNOT code (Bhardwaj et al., COLING 2022), it initializes the student and is also a teacher.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path

from fedkd.data.server_config import SERVER, ServerConfig
from fedkd.errors import ModelError, ScenarioError, rescope_error_key
from fedkd.models import TrainableModel, classifier
from fedkd.models.serialization import read_metadata


def check_server_model(
    server: ServerConfig,
    student: TrainableModel,
    class_names: Sequence[str],
    clients: Sequence[str],
    *,
    client_evaluation: bool,
) -> None:
    """Check that the server's own classifier can be a teacher or warm start, as configured.

    Args:
        server: The scenario's ``[server]`` table.
        student: The student's configuration.
        class_names: Names of the federation's classes, in order.
        clients: Names of the clients.
        client_evaluation: Whether the clients rebuild the student from its configuration to
            evaluate it.

    Raises:
        ScenarioError: If a client has the name reserved for the server teacher.
        ModelError: If the model at ``server.model_path`` does not match the student's classes,
            model type or, with ``client_evaluation``, architecture settings.
    """
    if server.use_as_teacher and SERVER in clients:
        message = f"$key reserves the name {SERVER!r}, which a client uses. Rename that client."
        raise ScenarioError(message, key="server.use_as_teacher", value=True)
    if server.model_path is None:
        return
    with rescope_error_key("folder", "server.model_path"):
        saved = read_metadata(Path(server.model_path))
        names = classifier.load_class_names(Path(server.model_path))
    mismatch = partial(ModelError, key="server.model_path", value=server.model_path)
    if names != tuple(class_names):
        raise mismatch(
            f"The model at $key has classes {list(names)}, but the data has {list(class_names)}.",
            code="class_mismatch",
            hint="Select and order the classes with `labels.keep`, or use another model.",
        )
    if not server.warm_start:
        return
    if saved.kind != student.model:
        raise mismatch(
            f"The {saved.kind!r} model at $key cannot initialize a {student.model!r} student.",
            code="model_type_mismatch",
            hint="Set `server.warm_start = false`.",
        )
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
