"""The rule that keeps values from private rows out of a job and its student.

Every site receives a job's schema, bins and classes, and the student stores them, all without
noise. A maximum or a rare category can reveal one person. So a run whose privacy settings
``hides_values`` takes them from a declaration or from public samples, or is refused. Only a class
that enough people have needs no declaration.
"""

from collections.abc import Iterator

from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.paths import is_dataset_name
from fedkd.columns.people import MIN_COUNT
from fedkd.data.readers.cleaning import to_class_name
from fedkd.data.samples import format_truncated
from fedkd.data.schema import DataSchema
from fedkd.data.split.federated_data import FederatedData
from fedkd.errors import ScenarioError, argument_name

_MAX_SHOWN_FIELDS = 50
_INHERITED = "An update keeps its parent's privacy and, if you name no other, its declared schema. "


def check_public_values(scenario: Scenario) -> None:
    """Raise :class:`ScenarioError` if a schema or bins would reveal what the settings withhold."""
    if scenario.plan.privacy.hides_values and (errors := list(_find_private_values(scenario))):
        raise ScenarioError.from_errors(errors)


def check_public_classes(scenario: Scenario, federation: FederatedData) -> None:
    """Raise :class:`ScenarioError` if the name of a class could reveal one of its few people."""
    privacy = scenario.plan.privacy
    sizes = federation.inferred_classes
    is_listed = scenario.labels.keep or scenario.labels.bins
    if is_listed or not (sizes and privacy.hides_values) or _is_published(scenario):
        return
    needed = max(MIN_COUNT, privacy.min_document_frequency)
    schema = DataSchema.read(scenario.data.schema_) if scenario.data.schema_ else DataSchema()
    label = scenario.data.label_column
    declared = set(map(to_class_name, schema[label].levels or ())) if label in schema.names else ()
    inferred = (name for name in federation.class_names if name not in declared)
    if rare := [name for name in inferred if sizes.get(name, needed) < needed]:
        cause = "differential privacy" if privacy.uses_dp else "`privacy.allow`"
        others = [name for name in federation.class_names if name not in rare]
        raise ScenarioError(
            f"With {cause}, $key must declare the classes, since fewer than {needed} people have "
            "$value. A class's name is shared without noise, and can reveal one person.",
            key="labels.keep",
            value=rare,
            code="rare_class_names",
            hint="List the classes whose names are public knowledge. The rows of any others are "
            f"dropped. Enough people have {format_truncated(others) or 'none'}.",
        )


def _find_private_values(scenario: Scenario) -> Iterator[ScenarioError]:
    uses_dp = scenario.plan.privacy.uses_dp
    cause = "differential privacy" if uses_dp else "`privacy.allow`"
    file = scenario.data.schema_
    schema = DataSchema.read(file) if file else None
    if schema.is_drafted if schema else _needs_schema(scenario):
        draft = schema.model_copy(update={"description": ""}).to_dict() if schema else None
        remedy = _describe_draft(draft, file) if draft else "`fedkd init` writes a draft to edit."
        inherited = _INHERITED if scenario.run.parent else ""
        rows = "public" if argument_name("data.schema") == "schema" else "data.transfer.source"
        public = "" if uses_dp else f"Pass public rows in `{rows}`, or declare them. "
        yield ScenarioError(
            f"With {cause}, $key must declare each column's range or categories. They are shared "
            "without noise, so they must not come from the data: a maximum or a rare category can "
            "reveal one person.",
            key="data.schema",
            value=draft,
            code="schema_required",
            hint=inherited + public + remedy,
        )
    if scenario.labels.bins and scenario.labels.drafted:
        is_argument = argument_name("labels.bins") != "labels.bins"
        table = "Replace `[labels]` with edges from public knowledge, as in `bins = [0, 10, 50]`."
        yield ScenarioError(
            f"With {cause}, $key needs public edges, since they are shared without noise. Those "
            "from your data are $value.",
            key="labels.bins",
            value=list(scenario.labels.bins),
            code="drafted_bins",
            hint="Pass edges from public knowledge in `labels.bins`." if is_argument else table,
        )


def may_draft(scenario: Scenario) -> bool:
    """Return whether a simulation may take a table's ranges and categories from its rows."""
    privacy = scenario.plan.privacy
    return not privacy.hides_values or (_is_published(scenario) and not privacy.uses_dp)


def _needs_schema(scenario: Scenario) -> bool:
    """Return whether a simulation without a schema would read a table's layout from private rows.

    Public rows give the ranges and categories. Under DP, not even a column's type may depend on a
    private cell, unless the dataset is a published one.
    """
    if scenario.data.input_type != "table" or not scenario.plan.has_client_data:
        return False
    if scenario.plan.sampling:
        return not may_draft(scenario)
    return scenario.plan.privacy.uses_dp and not _is_published(scenario)


def _is_published(scenario: Scenario) -> bool:
    data = scenario.data
    source = list(data.source.values()) if isinstance(data.source, dict) else data.source
    sources = [source] if isinstance(source, str) else source
    return all(is_dataset_name("dataset", name) for name in sources)


def _describe_draft(draft: dict[str, object], file: str | None) -> str:
    """Say how to turn a draft into a declaration. The caller of ``fit`` gets it as Python code."""
    edit = "Replace its values with public knowledge"
    if argument_name("data.schema") != "schema":
        return f"{file} was drafted from private rows. {edit}, and delete its `origin`."
    fields = draft["fields"]
    assert isinstance(fields, list)
    lines = [f"    {key!r}: {value!r}," for key, value in draft.items() if key != "fields"]
    lines += ["    'fields': [", *(f"        {field!r}," for field in fields[:_MAX_SHOWN_FIELDS])]
    if len(fields) > _MAX_SHOWN_FIELDS:
        lines.append(f"        ...,  # This error's `value` has all {len(fields)} fields.")
    code = "\n".join(["schema = {", *lines, "    ],", "}"])
    return (
        f"This draft does come from your data. {edit}, delete its 'origin', and pass "
        f"`schema=schema`.\n\n{code}"
    )
