"""Resolve and validate the resources of each model, and describe where tasks will run."""

import os
import re
import sys
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from fedkd._utils.file_hashes import hash_directory
from fedkd.algorithms import job_schedule
from fedkd.app.engines.gpu_sharing import gpu_fraction
from fedkd.app.engines.local_cores import plan_lanes
from fedkd.app.engines.machine import MachineResources, detect_resources
from fedkd.app.scenario.config import AnyScenario, Scenario, TopicScenario
from fedkd.app.scenario.execution import ExecutionConfig
from fedkd.app.scenario.generators import frozen_encoder
from fedkd.errors import EngineError, ScenarioError, closest
from fedkd.federation.client_config import read_client_config
from fedkd.federation.privacy.policy import POLICY_FILE
from fedkd.federation.releases import CLASS_SUMS, EVALUATION
from fedkd.federation.requests import STEP
from fedkd.federation.run_directory import GROWING_CLIENT_DIRS, RunDirectory
from fedkd.federation.statistic_steps import FINAL_STUDENT, LOCAL_EVALUATION
from fedkd.federation.step import Step
from fedkd.federation.tasks import TOPIC_MODEL, Role
from fedkd.models import MODELS
from fedkd.models.spec import ModelSpec

if TYPE_CHECKING:
    from flwr.app import Message

_RAY_UNITS = {"CPU": ("num_cpus", 1.0), "GPU": ("num_gpus", 1.0), "memory": ("memory_gb", 1e9)}


class Demand(NamedTuple):
    """The need for one resource: its scenario key, its value and the amount in Ray's units."""

    key: str
    value: float | str
    amount: float


def needs_gpu(model: Mapping[str, Any]) -> bool:
    """Tell whether a model computes on its task's GPU. A frozen encoder has tasks of its own."""
    model_class = MODELS.find(model.get("model", "bow"))
    is_cpu_only = model_class is not None and model_class.cpu_only
    return not is_cpu_only and frozen_encoder(ModelSpec(**model)) is None


def reserving_model(
    models: Sequence[tuple[Role, Mapping[str, Any]]],
) -> tuple[Role, Mapping[str, Any]]:
    """Of the models that one task runs, return the first that needs a GPU, or else the first."""
    return next(((role, model) for role, model in models if needs_gpu(model)), models[0])


def ray_request(
    run: ExecutionConfig,
    role: Role,
    model: Mapping[str, Any],
    *,
    has_gpus: bool,
    uses_gpu: bool = True,
    per_gpu: int = 1,
) -> dict[str, Demand]:
    """Return a task's demand for "CPU", "GPU" and "memory", each from the most specific table.

    A head on a frozen encoder gets no GPU. Its ``num_gpus`` is for :func:`embedding_request`.

    Args:
        run: The scenario's ``[run]`` table.
        role: Whether the task runs a teacher or a student.
        model: Type and settings of the model that the task runs.
        has_gpus: Whether the cluster has GPUs, which ``run.device = "auto"`` then uses.
        uses_gpu: Whether the task computes with the model. Otherwise, it gets no GPU either.
        per_gpu: The number of models that share a GPU, unless a table says otherwise.
    """
    by_default = _wants_gpu(run, has_gpus=has_gpus) and needs_gpu(model)
    request = _configured(run, role, model, num_gpus=by_default * gpu_fraction(per_gpu))
    if not uses_gpu or frozen_encoder(ModelSpec(**model)):
        request["GPU"] = Demand(request["GPU"].key, 0, 0)
    return request


def embedding_request(
    run: ExecutionConfig,
    role: Role,
    model: Mapping[str, Any],
    *,
    has_gpus: bool,
    uses_gpu: bool = True,
    per_gpu: int = 1,
) -> dict[str, Demand]:
    """Return the "GPU" demand of a task's embedding tasks, or {} if it embeds by itself.

    Any task can need them: a client with a bag of words also runs the student's encoder.

    Args:
        run: The scenario's ``[run]`` table.
        role: Whether the task runs a teacher or a student.
        model: Type and settings of the model that the task runs.
        has_gpus: Whether the cluster has GPUs.
        uses_gpu: Whether the task computes with the model.
        per_gpu: The number of models that share a GPU, unless a table says otherwise.
    """
    own = ray_request(run, role, model, has_gpus=has_gpus, uses_gpu=uses_gpu)
    if run.device == "cpu" or own["GPU"].amount:
        return {}
    default = _wants_gpu(run, has_gpus=has_gpus) * gpu_fraction(per_gpu)
    demand = _configured(run, role, model, num_gpus=default)["GPU"]
    return {"GPU": demand} if demand.amount else {}


def _wants_gpu(run: ExecutionConfig, *, has_gpus: bool) -> bool:
    return run.device == "cuda" or (run.device == "auto" and has_gpus)


def _configured(
    run: ExecutionConfig, role: Role, model: Mapping[str, Any], *, num_gpus: float
) -> dict[str, Demand]:
    kind = model.get("model", "bow")
    defaults = {"CPU": run.threads or 1, "GPU": num_gpus, "memory": 0}
    by_role = run.resources.teacher if role == "teacher" else run.resources.student
    tables = {
        "run.resources": run.resources,
        f"run.resources.{role}": by_role,
        f"run.resources.models.{kind}": run.resources.models.get(kind),
    }
    request = {}
    for name, (field, unit) in _RAY_UNITS.items():
        request[name] = Demand(f"run.resources.{role}.{field}", defaults[name], defaults[name])
        if name == "GPU" and run.device == "cuda":
            request[name] = Demand("run.device", run.device, num_gpus)
        for path, table in tables.items():
            if (value := getattr(table, field, None)) is not None:
                request[name] = Demand(f"{path}.{field}", value, value * unit)
    return request


def client_task_options(
    scenario: AnyScenario, folder: RunDirectory, names: Sequence[str], index: int, message: Message
) -> dict[str, Any]:
    """Return the ``Task`` options for a request to a simulated client.

    Args:
        scenario: The scenario that is stored in ``folder``.
        folder: Run directory of one seed.
        names: Names of all clients.
        index: Position of the receiving client in ``names``.
        message: The request, which tells whether the client runs its teacher or the student.
    """
    from fedkd.federation.protocol.messages import REQUEST, ROUND  # noqa: PLC0415

    name = f"seed {folder.root.name}, {names[index]}"
    state = folder.client(index)
    fields = message.content.config_records[REQUEST]
    step = _requested_step(state, message)
    roles = _computing_roles(step, fields)
    models: list[tuple[Role, Mapping[str, Any]]] = [("teacher", TOPIC_MODEL)]
    if not isinstance(scenario, TopicScenario):
        teacher = scenario.plan.teacher.for_client(index, names[index])
        settings = {"teacher": teacher.settings, "student": scenario.plan.student.settings}
        idle_role: Role = "student" if "structure" in fields else "teacher"
        if not roles and settings[idle_role].get("model") == "module":
            # Even building a user's module calls its `forward`, which may name the GPU.
            completes_student = "structure" in fields and fields["stop"] == fields["size"]
            if completes_student or (step is not None and step.name == CLASS_SUMS):
                roles = (idle_role,)
        models = [(role, settings[role]) for role in roles or [idle_role]]
    role, model = reserving_model(models)
    # Each row and trial has its own directory and ledger for this client, so their requests can
    # overlap. Only the same step of the same round waits, since the first may fill the cache.
    key: object = state
    if step is not None and not step.keeps_state:
        data = hash_directory(state, "private.jsonl", POLICY_FILE)
        key = repr((name, model, data, step.name, fields.get(ROUND, 0)))
    growing = [state / directory for directory in GROWING_CLIENT_DIRS]
    files = {"reads": [folder.public], "writes": [state], "on_demand": growing}
    return {
        "name": name,
        "role": role,
        "model": model,
        "uses_gpu": bool(roles),
        "key": key,
        "client": (names[index], folder.placement) if roles else None,
        **files,
    }


def _requested_step(client_dir: Path, message: Message) -> Step | None:
    """Return the kind of step that a message asks for, if any. A statistic gets a bare one."""
    from fedkd.federation.protocol.messages import REQUEST  # noqa: PLC0415

    if message.metadata.message_type != STEP:
        return None
    name = str(message.content.config_records[REQUEST]["step"])
    return job_schedule(read_client_config(client_dir)).kinds.get(name, Step(name, 0, None))


def _computing_roles(step: Step | None, fields: Mapping[str, object]) -> tuple[Role, ...]:
    """Return the models that a request can run, starting with the one that does the main work."""
    if step is None:
        # Inputs are only stored, but the final student is evaluated as soon as it is complete.
        is_evaluated = (
            fields.get("input") == FINAL_STUDENT.name and fields["stop"] == fields["size"]
        )
        return ("student", "teacher") if is_evaluated else ()
    if step.name in (LOCAL_EVALUATION.name, EVALUATION):  # The runtime adds these to any schedule.
        return ("teacher", "student")
    runs_teacher = step.trains or step.keeps_state or step.on_teacher
    teacher: tuple[Role, ...] = ("teacher",) if runs_teacher else ()
    return (*teacher, "student") if step.uses_student else teacher


def find_shortage(
    request: Mapping[str, Demand], nodes: Iterable[Mapping[str, float]]
) -> Demand | None:
    """Return the demand that rules out the last of the nodes, or None if a node fits."""
    for name, demand in request.items():
        nodes = [node for node in nodes if node.get(name, 0.0) >= demand.amount]
        if not nodes:
            return demand
    return None


def relative_cost(model: Mapping[str, Any]) -> int:
    """Rank a model by its compute cost, so that slow tasks can start first."""
    kind = None if model == TOPIC_MODEL else MODELS.find(model.get("model", "bow"))
    return 0 if kind is None else kind.relative_cost


def cluster_address(configured: str | None) -> str | None:
    """Validate the configured address or ``RAY_ADDRESS``; return None for a local Ray instance."""
    address = configured or os.environ.get("RAY_ADDRESS") or "local"
    if not re.fullmatch(r"auto|local|[^/\s]+:\d{1,5}", address):
        raise address_error(configured, "it must be HOST:PORT, auto or local", "invalid_address")
    return None if address == "local" else address


def address_error(configured: str | None, problem: str, code: str) -> EngineError:
    """Build an error that names the setting which the cluster's address came from."""
    return EngineError(
        f"$key is $value, but {problem}.",
        key="run.resources.address" if configured else "RAY_ADDRESS",
        value=configured or os.environ.get("RAY_ADDRESS"),
        code=code,
        hint="Run fedkd on a node of the cluster or with `ray job submit`, and use the address "
        "printed by `ray start --head`, and set RAY_AUTH_TOKEN to its token. "
        "'local' starts Ray on this machine.",
    )


def plan_placement(scenario: AnyScenario, machine: MachineResources | None = None) -> str:
    """Validate the requested resources and describe in one line where the models will run.

    Raises:
        ScenarioError: If a model requires more resources than the machine has.
        EngineError: If the address of the Ray cluster is malformed.
    """
    run = scenario.run
    for kind in run.resources.models:
        kinds = [*MODELS.names(), TOPIC_MODEL["model"]]
        if kind not in kinds:
            raise ScenarioError(
                "Unknown model $value in $key.",
                key="run.resources.models",
                value=kind,
                suggestion=closest(kind, kinds),
            )
    if run.is_deployed:
        return "one machine per client"
    if run.backend == "inline":
        machine = machine or detect_resources(scenario)
        lanes = plan_lanes(scenario, machine)
        clients = "one client" if lanes.count == 1 else f"{lanes.count} clients"
        gpus = [machine.gpus[index] for index in dict.fromkeys(lanes.gpus)]
        return f"{clients} at a time, with {_describe_hardware(machine.cores, gpus)}"
    if "ray" in sys.modules and sys.modules["ray"].is_initialized():
        return "as many models as fit on the connected cluster"
    if address := cluster_address(run.resources.address):
        return f"as many models as fit on the cluster at {address}"
    machine = machine or detect_resources(scenario)
    _check_fits(scenario, machine)
    return f"as many models as fit on {_describe_hardware(machine.cores, machine.gpus)}"


def _describe_hardware(cores: int, gpus: Iterable[str]) -> str:
    return ", ".join([f"{cores} CPU cores", *(f"{n} × {g}" for g, n in Counter(gpus).items())])


def _check_fits(scenario: AnyScenario, machine: MachineResources) -> None:
    node = machine.as_node()
    models: list[tuple[Role, dict[str, Any]]] = [("student", TOPIC_MODEL), ("teacher", TOPIC_MODEL)]
    if isinstance(scenario, Scenario):
        models = [("student", scenario.student.settings)]
        for teacher in (experiment.plan.teacher for experiment in scenario.experiments):
            models += [
                ("teacher", teacher.settings | t.settings) for t in (teacher, *teacher.override)
            ]
    for role, model in models:
        request = ray_request(scenario.run, role, model, has_gpus=bool(machine.gpus))
        if frozen_encoder(ModelSpec(**model)):
            request |= embedding_request(scenario.run, role, model, has_gpus=bool(machine.gpus))
        if shortage := find_shortage(request, [node]):
            raise ScenarioError(
                f"$key is $value, but this machine has {machine.cores} cores, {node['GPU']} GPUs "
                f"and {machine.memory / 1e9:.0f} GB of memory.",
                key=shortage.key,
                value=shortage.value,
                hint="Change it, or set `run.resources.address` to use a Ray cluster.",
            )
