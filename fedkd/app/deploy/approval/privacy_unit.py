"""A deployed client's privacy unit, which its own files decide and a job can only strengthen."""

from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

from fedkd.data.readers.tables import NPZ_SUFFIX, AllColumns
from fedkd.errors import BudgetError, DataError, Notice, PolicyError
from fedkd.federation.client_settings import ClientDataConfig, ClientSettings, PrivateFile
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.description import describe_group_privacy
from fedkd.federation.privacy.people import missing_groups_error
from fedkd.federation.privacy.policy import resolve_unit


def client_unit(
    policy: PrivacyPolicy, own: PrivacyPolicy, settings: ClientSettings
) -> PrivacyPolicy:
    """Return a job's policy with the privacy unit that applies on this client.

    Args:
        policy: The stricter of the client's and the job's policy.
        own: The client's own policy.
        settings: Its ``client.toml``, which alone says who the people are.

    Raises:
        PolicyError: If people are to be protected, but the data or the mechanism cannot do that,
            or if only the job asks for client-level DP.
    """
    # Normalized sums are weaker for a part of the data, which can turn them around.
    is_own_choice = "client" in (own.unit, own.protected_unit)
    if policy.protected_unit == "client" and own.epsilon is not None and not is_own_choice:
        raise PolicyError(
            "$key is $value, which would understate the epsilon of one record or person.",
            key="privacy.unit",
            value="client",
            code="weaker_unit",
            hint="To account for the whole dataset instead, set `unit = 'client'` in policy.toml.",
        )
    has_groups = bool(settings.data.group_column)
    if policy.unit == "person" and not has_groups:
        raise missing_groups_error()
    return resolve_unit(policy, own.unit, has_groups=has_groups)


def check_rows_are_people(file: PrivateFile, data: ClientDataConfig, policy: PrivacyPolicy) -> None:
    """Raise :class:`DataError` if DP would protect single rows of a file that repeats IDs.

    The outcome depends only on the file and ``client.toml``, so no job can probe the data with it.

    Args:
        file: The training data.
        data: The client's ``[data]`` table. If it states the groups, the file is not searched.
        policy: The policy under which the data would be used.
    """
    if policy.protected_unit != "record" or data.states_groups:
        return
    if name := _find_repeated_ids(file, data):
        raise DataError(
            f"The column $value of {file.raw_path} looks like repeated IDs, but $key is not set. "
            "Someone with several rows would spend the privacy budget once for each.",
            key="data.group_column",
            value=name,
            code="unstated_groups",
            hint=f"Set `data.group_column={name}` if it identifies a person, or "
            "`data.group_column=false` if each row is another person.",
        )


def _find_repeated_ids(file: PrivateFile, data: ClientDataConfig) -> str | None:
    """Return the column that ``fit`` would take for the group, or would ask about."""
    from fedkd.data.readers.files import read_files  # noqa: PLC0415  # these import pyarrow
    from fedkd.data.roles.data_profile import ColumnRoles  # noqa: PLC0415
    from fedkd.data.roles.groups import find_group  # noqa: PLC0415

    is_image_folder = file.path.is_dir() and not (file.path / "state.json").is_file()
    if is_image_folder or file.path.suffix.lower() == NPZ_SUFFIX:
        return None
    # As when the rows are read under DP, none may affect how the others are parsed.
    selection = AllColumns(
        input_type="table", delimiter=data.delimiter, on_bad_rows="drop", infer_labels=False
    )
    columns = read_files([file.path], file.raw_path, selection).values
    input_type = data.input_type or "text"
    text = data.text_column if input_type == "text" else ""
    roles = ColumnRoles(text, data.label_column, None, data.input_columns, input_type)
    found = find_group(columns, roles)
    return found if found is None or isinstance(found, str) else found.choices[0]


def check_budget_unit(own: PrivacyPolicy, state: Path) -> None:
    """Raise ``BudgetError`` if a budget that must hold for people has record-level spending."""
    if own.unit == "person" and own.epsilon is not None and _has_record_level_spending(state):
        raise BudgetError(
            "$key is $value, but earlier releases of this data only protected single records.",
            key="unit",
            value=own.unit,
            code="weaker_releases",
            hint="Remove the key to continue with a total that holds per record, or switch to "
            "other people's data and run `fedkd deploy refresh --new-budget`.",
        )


def describe_unit(policy: PrivacyPolicy, state: Path, groups: Sequence[str]) -> Iterator[Notice]:
    """Warn if the client's total epsilon after a job will not cover its people.

    Args:
        policy: The client's policy for the job.
        state: The client's state directory.
        groups: The ID of each private sample's person, or ().
    """
    if policy.protected_unit == "record" and groups:
        yield describe_group_privacy(max(Counter(groups).values()))
    elif policy.protected_unit == "person" and _has_record_level_spending(state):
        text = (
            "  This job protects people, but earlier releases did not, so the total epsilon only "
            "holds for one record."
        )
        yield Notice(text, code="mixed_units")


def _has_record_level_spending(state: Path) -> bool:
    return "record" in open_budget(state, "").ledger.units
