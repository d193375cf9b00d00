"""The checks of a client's settings, policy and data files that need no job.

``fedkd check`` runs them, so that an operator finds a mistake before the first job waits.
"""

from collections.abc import Iterator, Sequence
from contextlib import chdir
from dataclasses import replace
from pathlib import Path

import numpy as np

from fedkd.app.deploy.approval.privacy_unit import check_rows_are_people, client_unit
from fedkd.app.deploy.approval.schema import drop_bad_rows, validate_rows
from fedkd.app.prepare.deployed.classifier_setup import check_model_loads, read_labeled_file
from fedkd.app.scenario.consent import check_policy_entries
from fedkd.columns.cells import factorize
from fedkd.data.checks.label_checks import check_labels
from fedkd.data.checks.quality_checks import find_table_markers
from fedkd.data.readers.tables import Table
from fedkd.data.samples import Samples
from fedkd.data.schema import DataSchema
from fedkd.data.split.given import divide_table
from fedkd.data.types import get_input_type
from fedkd.data.types.base import Inputs
from fedkd.data.types.table import TableRows, infer_schema
from fedkd.errors import DataError, Notice, PolicyError
from fedkd.federation.client_settings import ClientDataConfig, ClientSettings, PrivateFile
from fedkd.federation.privacy.config import (
    ClientPolicy,
    MechanismSpec,
    PrivacyPolicy,
    get_mechanism,
)
from fedkd.federation.privacy.description import describe_guarantee, describe_limit
from fedkd.federation.privacy.policy import POLICY_FILE, check_policy, check_teacher
from fedkd.models import is_pretrained, parse_teacher
from fedkd.models.coverage import TextUse, check_coverage, check_texts


def size_key(policy: PrivacyPolicy) -> str:
    """Return the key under ``[data]`` that declares the training set size in the policy's unit."""
    return "num_people" if policy.protected_unit == "person" else "num_samples"


def public_size(count: int) -> int:
    """Round a size that a client declares. Keep two significant digits, but never the last one."""
    return max(10, round(count, min(-1, 2 - len(str(count)))))


def application_size(folder: Path, settings: ClientSettings, own: ClientPolicy) -> int | None:
    """Return the size to tell the coordinator, or None if there is none that it may learn.

    That is the declared size. Only a client that has waived DP counts its samples instead.
    """
    data = settings.data
    counts_people = data.group_column and own.unit in (None, "person")
    declared = (data.num_people if counts_people else None) or data.num_samples
    if declared or own.epsilon or own.protected_unit or not own.allow_without_dp:
        return declared
    try:
        file = PrivateFile.find(folder, "data.path", data.path)
        return len(_read(file, settings, uses_dp=False)[0])
    except DataError:  # The operator may have erased the data. `fedkd check` reports other causes.
        return None


def check_declarations(data: ClientDataConfig, policy: PrivacyPolicy, *, labeled: bool) -> None:
    """Raise :class:`DataError` unless ``client.toml`` declares the facts that DP treats as public.

    Args:
        data: The client's ``[data]`` table.
        policy: The policy under which the data would be used.
        labeled: Whether the labels are read, which topic models do not.
    """
    uses_dp = bool(policy.protected_unit)
    keys = [size_key(policy)] if uses_dp else []
    if labeled and not data.bins and (uses_dp or data.on_bad_rows == "drop"):
        keys.append("class_names")
    for key in keys:
        if getattr(data, key) is None:
            message = "Declare $key in client.toml, so that a job cannot probe the data."
            hint = "The declared value is public."
            if key != "class_names":
                hint += " A rounded size is good enough."
            raise DataError(message, key=f"data.{key}", code="missing_key", hint=hint)


def check_setup(folder: Path, settings: ClientSettings, own: ClientPolicy) -> list[str]:
    """Validate a client's teacher and data under its policy, and describe them for the operator.

    Args:
        folder: The client's directory.
        settings: Its ``client.toml``, with absolute paths.
        own: Its ``policy.toml``.

    Raises:
        FedkdError: For a mistake because of which the client would refuse every job.
    """
    check_policy_entries(own)
    teacher = parse_teacher(settings.teacher, "teacher")
    with chdir(folder):  # The service looks for a relative path there.
        check_model_loads(teacher, "teacher.name")
    if settings.data.input_type:
        teacher.check_inputs(get_input_type(settings.data.input_type), "teacher.model")
    if settings.data.schema_:
        DataSchema.read(settings.data.schema_)
    policy = client_unit(_with_job_mechanism(own), own, settings)
    check_teacher(policy, settings.teacher)
    lines = list(_check_data(folder, settings, policy))
    if own.epsilon is not None and get_mechanism(own).name == "none":
        lines.append(f"privacy: {describe_limit(policy)}. Each job selects the mechanism.")
    else:
        lines.append(f"privacy: {describe_guarantee(policy)}")
    if own.epsilon is None and not own.allow_without_dp:
        text = f"Every job is refused until {POLICY_FILE} sets `epsilon` or `allow_without_dp`."
        lines.append(Notice(text, code="no_dp_consent"))
    if own.epsilon is not None and settings.topics is not None:
        text = f"Every job is refused: {POLICY_FILE} sets `epsilon`, but topic models have no DP."
        lines.append(Notice(text, code="topics_without_dp"))
    return lines


def _with_job_mechanism(own: ClientPolicy) -> PrivacyPolicy:
    """Fill in a DP mechanism if the policy has a budget, but leaves the mechanism to each job."""
    if own.epsilon is None or get_mechanism(own).name != "none":
        return own
    return own.model_copy(update={"mechanism": MechanismSpec(name="gaussian")})


def _check_data(folder: Path, settings: ClientSettings, policy: PrivacyPolicy) -> Iterator[str]:
    """Read the data files as a job would, and yield their sizes and any warnings."""
    data = settings.data
    paths = {} if data.test is None else {"data.test": data.test}
    if data.path or not is_pretrained(settings.teacher.model):
        paths = {"data.path": data.path} | paths
    files = [PrivateFile.find(folder, key, path) for key, path in paths.items()]
    if "data.path" in paths:
        check_declarations(data, policy, labeled=settings.topics is None)
    for file in files:
        uses_dp = policy.protected_unit is not None
        inputs, table, warnings = _read(file, settings, uses_dp=uses_dp)
        count = len(inputs)
        text = f"{file.key}: {count:,} samples"
        is_training_set = file.key == "data.path"
        declared = getattr(data, size_key(policy))
        if is_training_set and declared:
            text += f" (data.{size_key(policy)} declares {declared:,})"
        yield Notice(text, code="data_file", key=file.key, count=count)
        yield from warnings
        if is_training_set:
            if table:
                check_rows_are_people(file, data, policy)
            yield from _check_table(table, data) if table else ()
            yield from _check_texts(folder, settings, inputs)
            yield from _check_size(policy, declared or count)


def _check_texts(folder: Path, settings: ClientSettings, inputs: Inputs) -> list[Notice]:
    """Warn the operator if the client's own model loses much of its texts."""
    with chdir(folder):
        if settings.topics is None:
            use = TextUse("teacher", parse_teacher(settings.teacher, "teacher"), inputs.as_text())
            notices = check_texts([use])
        else:  # This imports the topic models, which other clients do not need.
            from fedkd.app.prepare.topic_data import check_encoders  # noqa: PLC0415

            names = [settings.topics.encoder] if settings.topics.encoder else []
            notices = list(check_encoders(names, inputs))
    return [notice for notice in notices if notice.code]


def _check_table(table: Table, data: ClientDataConfig) -> Iterator[str]:
    """Run the checks of a simulation that need no other site. Only the operator sees them."""
    has_classes = bool(data.class_names or data.bins)
    yield from find_table_markers(table, data.label_column, has_declared_classes=has_classes)
    rows = table.inputs
    if not isinstance(rows, TableRows):
        return
    if not data.schema_:  # Until a job declares the types, all cells are strings.
        rows, _ = rows.apply(infer_schema([rows]))
    class_names, label = factorize(table.label or ())
    samples = Samples.of(rows, label.astype(np.int64), **table.annotations)
    yield from check_labels({table.origin: samples}, data.label_column, class_names)
    yield from check_coverage({}, {table.origin: rows})


def _check_size(policy: PrivacyPolicy, size: int) -> Iterator[Notice]:
    """Check the policy against the training set size. A job can lower delta, so that only warns."""
    try:
        check_policy(policy, size)
    except PolicyError as error:
        if error.key != "delta":
            raise
        yield Notice(f"{error} Only jobs that lower it can be approved.", code="large_delta")


def _read(
    file: PrivateFile, settings: ClientSettings, *, uses_dp: bool
) -> tuple[Inputs, Table | None, Sequence[str]]:
    """Return the usable samples of a file, its rows if labeled, and any warnings."""
    if settings.topics is not None:
        # This imports the topic models, which other clients do not need.
        from fedkd.app.prepare.deployed.topic_setup import read_documents  # noqa: PLC0415

        documents, notices = read_documents(file, settings.data)
        return documents.inputs, None, notices
    data = drop_bad_rows(settings).data if uses_dp else settings.data
    table, warnings = read_labeled_file(file, data)
    splits, found = divide_table(table)
    table = splits["train"]
    warnings = (*warnings, *found)
    if isinstance(table.inputs, TableRows) and data.schema_:
        schema = DataSchema.read(data.schema_)
        roles = (data.label_column, data.group_column)
        names = [name for name in data.input_columns or schema.names if name not in roles]
        rows, findings = validate_rows(
            table.inputs,
            schema.select([name for name in names if name in schema.names]),
            file.raw_path,
            uses_dp=uses_dp,
            repair=data.repairs_cells,
            is_test=file.key == "data.test",
            row_numbers=table.row_numbers,
        )
        warnings = (*warnings, *findings)
        table = replace(table, inputs=rows)
    return table.inputs, table, warnings
