"""Configure a new client for the job in its invitation, and describe what it would consent to.

The invitation is untrusted, so it has no policy file to install. The client derives the policy from
the job's schedule with its own code, and takes the budget or the waiver only from its operator.
The same goes for the privacy unit, which decides what that budget means.
"""

import json
import math
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tomli_w

from fedkd._utils.files import read_text_or_none, write_text
from fedkd._utils.toml_files import validate_file
from fedkd.app.deploy.approval.client_check import check_setup, public_size
from fedkd.app.deploy.approval.combination import describe_combinations
from fedkd.app.deploy.approval.consent import record_consent
from fedkd.app.deploy.approval.data_version import load_settings
from fedkd.app.deploy.approval.job_checks import (
    check_student_loads,
    parse_job,
    relative_checkpoints,
)
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.app.deploy.approval.obstacles import Obstacles
from fedkd.app.deploy.approval.review import (
    check_models_on_private_data,
    describe_cost,
    describe_plan,
)
from fedkd.app.deploy.approval.schema import check_categories, job_schema
from fedkd.app.deploy.approval.terms import describe_changes, summarize_terms
from fedkd.app.deploy.enrollment import Invitation
from fedkd.app.prepare.deployed.classifier_setup import read_labeled_file
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.app.scenario.load import apply_override
from fedkd.data.config import ReaderConfig
from fedkd.data.readers.conforming import check_shared_columns
from fedkd.data.readers.tables import respell_columns
from fedkd.data.schema import DataSchema
from fedkd.data.split.given import divide_table
from fedkd.data.types.table import TableRows
from fedkd.errors import BudgetError, DeployError, FedkdError, Notice, PolicyError
from fedkd.federation.client_settings import ClientSettings, PrivateFile
from fedkd.federation.deployment_settings import CLIENT_FILE
from fedkd.federation.privacy.allow_list import SHARED_NOISE
from fedkd.federation.privacy.policy import POLICY_FILE, read_client_policy
from fedkd.federation.privacy.secure_aggregation.shared_noise import planned_sharing
from fedkd.federation.protocol.job import Job
from fedkd.models import filter_settings, is_pretrained
from fedkd.models.teachers.base import PREVIEW
from fedkd.text import sanitize

Table = dict[str, Any]
# Other teachers name code to import, files or a URL, which only the operator may choose.
_PROPOSABLE_TEACHERS = (
    "bow",
    "mlp",
    "cnn",
    "sklearn",
    "encoder",
    "backbone",
    "transformer",
    "module",
)
# The service runs in the client's directory, so `join` makes these paths in client.toml absolute.
_MODEL_PATHS = (("teacher", "name"), ("teacher", "function"), ("topics", "encoder"))
_SCHEMA_FILE = "schema.json"
CONSENT_TEXT_FILE = "consent.txt"


@dataclass(frozen=True, kw_only=True)
class ClientChoices:
    """All that an invitation cannot decide.

    Attributes:
        data: The private data file.
        epsilon: The budget for all jobs together.
        max_unmasked_epsilon: The accepted total if all other clients collude.
        without_dp: Whether the operator waives DP instead.
        policy: An existing ``policy.toml`` to use unchanged, instead of the three above.
        overrides: Keys of ``client.toml``, in the format of ``--set``.
        by: The operator's name, for the ledger.
    """

    data: Path | None = None
    epsilon: float | None = None
    max_unmasked_epsilon: float | None = None
    without_dp: bool = False
    policy: Path | None = None
    overrides: Sequence[str] = ()
    by: str = ""

    def check(self) -> None:
        """Raise :class:`PolicyError` unless the operator has decided on DP in exactly one way."""
        if sum((self.epsilon is not None, self.without_dp, self.policy is not None)) != 1:
            raise PolicyError(
                "Pass exactly one of $key, --without-dp and --policy.",
                key="--epsilon",
                hint="Only you can set your privacy budget for all jobs, or waive DP.",
            )
        if self.epsilon is not None and not 0 < self.epsilon < math.inf:
            message = "$key must be positive and finite, but it is $value."
            raise PolicyError(message, key="--epsilon", value=self.epsilon)
        if self.max_unmasked_epsilon is not None and self.epsilon is None:
            key = "--max-unmasked-epsilon"
            raise PolicyError("$key needs --epsilon.", key=key, hint="Remove it.")
        if self.policy and not self.policy.is_file():
            message = "$key is $value, which is not a file."
            raise PolicyError(message, key="--policy", value=str(self.policy))


def set_up_client(
    folder: Path,
    invitation: Invitation,
    *,
    choices: ClientChoices,
    confirm: Callable[[list[str]], bool],
    full: bool = False,
) -> int | None:
    """Write a new client's settings and policy, check them against the job, and ask for consent.

    Args:
        folder: A new client directory, which the caller discards on failure.
        invitation: An invitation with a job.
        choices: The operator's decisions.
        confirm: Shows the review of the job, and returns whether the operator consents.
        full: Whether that review lists all of the job's settings, instead of a summary. The
            client's directory gets the full one in any case.

    Returns:
        The size to tell the coordinator, or None if the client has no training data.

    Raises:
        FedkdError: If the client could not approve the job or load its models, or the operator
            does not consent.
    """
    choices.check()
    job = Job.from_bytes(json.dumps(invitation.job).encode())
    if invitation.name not in job.clients or job.ancestors:
        message = "The invitation's job lacks $value, or starts from an earlier job."
        hint = "Ask the coordinator for a new invitation."
        raise DeployError(message, value=invitation.name, code="malformed_job", hint=hint)
    # The client's directory is new, so its operator can only have put models into the current one.
    scenario = parse_job(job, Path.cwd())
    if choices.epsilon is not None:
        _check_job_has_dp(scenario, invitation.name, choices.epsilon)
    values = _client_settings(invitation, job, scenario, choices)
    check_student_loads(job, scenario, Path.cwd())
    is_pinned = _pin_label_format(folder, values, invitation)
    _write_settings(folder, values)
    load_settings(folder)  # Imports the plugins that the policy may name.
    _write_policy(folder, job, scenario, choices, invitation.name)
    _check_group_column(folder, values, choices.overrides)
    if isinstance(scenario, Scenario) and values["data"].get("path"):
        _measure_data(folder, values, job, scenario, checks_categories=is_pinned)
        _write_settings(folder, values)
    for path in relative_checkpoints(scenario):
        if not (folder / path).exists():
            (folder / path).parent.mkdir(parents=True, exist_ok=True)
            (folder / path).symlink_to(path.absolute())
    check_setup(folder, load_settings(folder), read_client_policy(folder))
    plan = _plan_job(folder, job, choices)
    with PREVIEW.set(True):
        plan.notes += plan.check_teacher(plan.seeds[0])[1]
    settings = list(describe_changes(job, None))
    releases = [*describe_plan(plan), *describe_combinations(plan)]
    releases += [line for line in check_models_on_private_data(plan) if line not in releases]
    size = plan.seeds[0].config.declared_samples or len(plan.private)
    cost = list(describe_cost(plan))
    rest = [*releases, *_describe_client(plan, values, size)]
    if not confirm([*cost, *(settings if full else summarize_terms(job)), *rest]):
        message = "You did not consent, so nothing was created."
        raise DeployError(message, code="no_consent", hint="In a script, consent with --yes.")
    record_consent(folder, job, choices.by)
    lines = map(sanitize, (*cost, *settings, *rest))  # The coordinator chose some of this text.
    write_text(folder / CONSENT_TEXT_FILE, "".join(f"{line}\n" for line in lines))
    return size or None


def _plan_job(folder: Path, job: Job, choices: ClientChoices) -> JobPlan:
    """Plan the job, or raise all its obstacles at once, named as the command's options."""
    obstacles = Obstacles()
    with obstacles.check():
        plan = JobPlan(folder, job, peers=job.clients, obstacles=obstacles)
    errors = [error for error in obstacles.errors if isinstance(error, FedkdError)]
    for error in errors:
        is_option = error.key in ("epsilon", "max_unmasked_epsilon") and not choices.policy
        if isinstance(error, BudgetError) and is_option:
            error.key = f"--{str(error.key).replace('_', '-')}"
    if errors[1:]:
        kind = type(errors[0])
        raise (kind if all(isinstance(e, kind) for e in errors) else FedkdError).from_errors(errors)
    if errors:
        raise errors[0]
    return plan


def _check_job_has_dp(scenario: AnyScenario, name: str, epsilon: float) -> None:
    """Raise :class:`PolicyError` if the job asks a client with a budget for exact releases.

    A job with DP has other steps, which one client cannot choose for the federation. The client
    would enroll and consent, and then decline the statistics and rounds that the job needs.
    """
    if scenario.plan.privacy.for_client(-1, name).protected_unit:
        return
    hint = "Topic models have no DP. To take part anyway, join with --without-dp."
    if isinstance(scenario, Scenario):
        hint = (
            f"Ask the coordinator to simulate with `privacy.epsilon = {epsilon:g}` (a table then "
            "needs a public `schema`), export that job and invite all sites to it. To waive DP "
            "instead, join with --without-dp."
        )
    message = "$key is $value, but the invitation's job has no DP for this client."
    raise PolicyError(message, key="--epsilon", value=epsilon, code="job_without_dp", hint=hint)


def _client_settings(
    invitation: Invitation, job: Job, scenario: AnyScenario, choices: ClientChoices
) -> Table:
    """Return a ``client.toml`` that reads the data and trains the teacher as the job proposes."""
    keys = set(ReaderConfig.model_fields) - {"schema_"}
    # Without the defaults, only the operator can say that there is no group column.
    data = scenario.data.model_dump(mode="json", include=keys, exclude_defaults=True)
    values: Table = {"name": invitation.name, "server": invitation.server, "data": data}
    if isinstance(scenario, Scenario):
        public = job.public[scenario.seeds[0]]
        data["input_type"] = public.transfer.name
        if schema := job_schema(job):
            data["input_columns"] = list(schema.names)
        if scenario.labels.bins:
            data["bins"] = list(scenario.labels.bins)
        else:
            data["class_names"] = list(public.class_names)
        values["teacher"] = _proposed_teacher(scenario, invitation.name, choices.overrides)
    else:
        model = scenario.topics.teacher.for_client(-1, invitation.name)
        values["topics"] = model.model_dump(mode="json", exclude_none=True)
        if scenario.topics.words_column:
            data["input_columns"] = [scenario.topics.words_column]
    if choices.data:
        data["path"] = str(choices.data)
    for override in choices.overrides:
        apply_override(values, override)
    settings = validate_file(ClientSettings, values, "--set", "", error_type=DeployError)
    needs_data = settings.teacher.model in _PROPOSABLE_TEACHERS or settings.data.path
    if needs_data and not (settings.data.path and Path(settings.data.path).exists()):
        message = "$key must be this client's data file, but it is $value."
        raise DeployError(message, key="--data", value=settings.data.path)
    _make_paths_absolute(values)
    return values


def _make_paths_absolute(values: Table) -> None:
    for key in {"path", "test", "schema"} & set(values["data"]):
        values["data"][key] = str(Path(values["data"][key]).expanduser().resolve())
    for table, key in _MODEL_PATHS:
        name = values.get(table, {}).get(key)
        # A function is given as "file.py:name". What does not exist is a Hub ID or a module.
        if name and Path(name.partition(":")[0]).expanduser().exists():
            values[table][key] = str(Path(name).expanduser().absolute())


def _proposed_teacher(scenario: Scenario, name: str, overrides: Sequence[str]) -> Table:
    if {"teacher", "teacher.model"} & _keys(overrides):
        return {}
    teacher = scenario.plan.teacher.for_client(-1, name)
    if is_pretrained(teacher.model) and "teacher.name" in _keys(overrides):
        return {"model": "frozen"}
    if teacher.model not in _PROPOSABLE_TEACHERS:
        raise PolicyError(
            "The job proposes $value as $key, which names code, files or a server.",
            key="teacher.model",
            value=teacher.model,
            hint="Name your saved pipeline or model directory with `--set teacher.name=PATH`, or "
            "choose another teacher with `--set teacher.model=NAME` and its other keys.",
        )
    return filter_settings(teacher.model_dump(mode="json", exclude_none=True))


def _keys(overrides: Sequence[str]) -> set[str]:
    return {text.partition("=")[0].strip() for text in overrides}


def _check_group_column(folder: Path, values: Table, overrides: Sequence[str]) -> None:
    """Raise :class:`PolicyError` if the invitation would define the people of the client's own DP.

    With the ID of a visit, a person would spend the budget once for each visit.
    """
    column = values["data"].get("group_column")
    own = read_client_policy(folder)
    is_own_choice = {"data", "data.group_column"} & _keys(overrides)
    if column and (own.epsilon or own.protected_unit) and not is_own_choice:
        raise PolicyError(
            "The job proposes $value as $key, but only you can say whom your budget protects.",
            key="data.group_column",
            value=column,
            hint="Name the column that identifies a person, with `--set data.group_column=NAME`, "
            "or set it to false if each row is another person.",
        )


def _pin_label_format(folder: Path, values: Table, invitation: Invitation) -> bool:
    """Pin the invitation's schema if it says how to read the labels, which a job cannot."""
    if not invitation.data_schema or "schema" in values["data"]:
        return False
    DataSchema.from_dict(invitation.data_schema).write(folder / _SCHEMA_FILE)
    values["data"]["schema"] = _SCHEMA_FILE
    return True


def _write_settings(folder: Path, values: Table) -> None:
    header = "# This client's data and teacher. After a change, run `fedkd check .` here.\n"
    write_text(folder / CLIENT_FILE, header + tomli_w.dumps(values))


def _write_policy(
    folder: Path, job: Job, scenario: AnyScenario, choices: ClientChoices, name: str
) -> None:
    """Copy the operator's policy, or fill in the template with only what the job releases."""
    text = read_text_or_none(choices.policy or folder / POLICY_FILE) or ""
    if not choices.policy:
        requested = scenario.plan.privacy.for_client(-1, name)
        public = job.public[scenario.seeds[0]]
        schedule = scenario.plan.full_schedule(requested, public.class_names, public.transfer)
        entries = schedule.allow_entries
        if public.labeled:
            entries.add("pretraining")
        if isinstance(scenario, Scenario) and scenario.plan.instance_weights:
            entries.add("instance_weights")  # They travel with the predictions, and have no step.
        is_secure = scenario.plan.privacy.secure_aggregation
        if is_secure and not choices.epsilon and planned_sharing(requested, len(job.clients)) > 1:
            entries.add(SHARED_NOISE)
        values = {
            "epsilon": choices.epsilon,
            "max_unmasked_epsilon": choices.max_unmasked_epsilon,
            "allow_without_dp": choices.without_dp or None,
            "allow": sorted(entry for entry in entries if requested.allows(entry, deployed=False)),
        }
        for key, value in values.items():
            if value is not None:
                line = f"{key} = {json.dumps(value)}"
                text = re.sub(f"(?m)^# {key} = .*", line.replace("\\", r"\\"), text, count=1)
    write_text(folder / POLICY_FILE, text)


def _measure_data(
    folder: Path, values: Table, job: Job, scenario: Scenario, *, checks_categories: bool
) -> None:
    """Read the private file, and under DP declare its rounded size unless the operator has."""
    data = load_settings(folder).data
    table, warnings = read_labeled_file(PrivateFile.find(folder, "data.path", data.path), data)
    table = divide_table(table)[0]["train"]
    own = read_client_policy(folder)
    schema = job_schema(job)
    if own.epsilon or own.protected_unit or scenario.plan.privacy.uses_dp:
        dropped = [w for w in warnings if isinstance(w, Notice) and w.code == "bad_rows"]
        _declare_size(values["data"], "num_samples", len(table.inputs), dropped)
        if data.group_column:
            _declare_size(values["data"], "num_people", len(set(table.group)), dropped)
    if schema and isinstance(table.inputs, TableRows):
        rows = respell_columns(table.inputs, schema.names)
        check_shared_columns(rows, schema, data.path)
        # An approval skips this for a pinned schema, which it takes for the operator's own.
        if checks_categories and not own.epsilon:
            check_categories(rows, schema)


def _declare_size(data: Table, key: str, count: int, dropped: Sequence[Notice]) -> None:
    """Round a size, or raise :class:`PolicyError` if it would reveal how many rows were dropped.

    The invitation names the label column and its valid values. The size, which has no noise, could
    thus count the rows with any value that the coordinator is curious about.
    """
    if key in data:
        return
    num_dropped = sum(warning.details["count"] for warning in dropped)
    if public_size(count) != public_size(count + num_dropped):
        raise PolicyError(
            f"$key is public, and would show that the job can use about $value. {dropped[0]}",
            key=f"data.{key}",
            value=public_size(count),
            hint=f"Fix the file, or declare a size yourself with `--set data.{key}=N`.",
        )
    data[key] = public_size(count)


def _describe_client(plan: JobPlan, values: Table, size: int) -> Iterator[str]:
    """Say in plain words what the new files allow."""
    policy = plan.own_policy
    yield f"Your {CLIENT_FILE}:"
    data = dict(values["data"])
    for key, names in (
        ("input_columns", plan.schema.names if plan.schema else None),
        ("class_names", plan.seeds[0].config.class_names),
    ):
        if names and data.get(key) == list(names):
            data[key] = "those of the job"  # Thousands would bury the releases.
    for key, value in (values | {"data": data}).items():
        yield f"  {key}: {json.dumps(value, ensure_ascii=False)}"
    yield f"Your {POLICY_FILE}:"
    if policy.epsilon:
        text = f"  All jobs on this data may together spend epsilon {policy.epsilon:g}."
        yield Notice(text, code="budget", epsilon=policy.epsilon)
    else:
        text = (
            "  You waive differential privacy. What you send can reveal whether a person is in "
            "your data, and facts about them."
        )
        yield Notice(text, code="dp_waived")
    yield f"  It allows the replies listed above, with `allow = {list(policy.allow)}`."
    if not policy.approval.automatic:
        yield "  No job is approved automatically."
    yield f"Your application tells the coordinator your public key and your size, {size:,}."
    yield (
        "Your consent covers one run of this job with these participants, which may start from an "
        "earlier job's student. It takes effect only after you have compared the roster with them "
        "and started the client."
    )
