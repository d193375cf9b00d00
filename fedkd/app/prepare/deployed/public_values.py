"""The rule that a job with DP publishes no value that was drafted from private rows."""

from fedkd.app.scenario.config import Scenario
from fedkd.data.schema import DataSchema
from fedkd.errors import ScenarioError


def check_public_values(job: Scenario, *, schema_name: str = "") -> None:
    """Raise :class:`ScenarioError` if a job with DP has a drafted schema or drafted bins.

    Every site receives them without noise, and a maximum or a category can reveal one person.

    Args:
        job: The job's settings.
        schema_name: What the error calls the schema, if the job only has a temporary copy.
    """
    if not job.plan.privacy.uses_dp:
        return
    reason = "were drafted from private rows, but every site of a job with DP would see them."
    errors = []
    file = job.data.schema_
    if file and DataSchema.read(file).is_drafted:
        error = ScenarioError(
            f"The values in $key, $value, {reason}",
            key="data.schema",
            value=schema_name or file,
            code="drafted_schema",
            hint="Copy it, replace its values with public knowledge and delete its `origin`. Then "
            "pass the copy with `--set data.schema=FILE`, or name it in the scenario.",
        )
        errors.append(error)
    if job.labels.bins and job.labels.drafted:
        error = ScenarioError(
            f"The edges and values of $key {reason}",
            key="labels.bins",
            value=list(job.labels.bins),
            code="drafted_bins",
            hint="Replace `[labels]` with edges from public knowledge, in the scenario or as in "
            '`--set "labels={bins=[0, 10, 50]}"`.',
        )
        errors.append(error)
    if errors:
        raise ScenarioError.from_errors(errors)
