"""Read the order, dtypes and spellings of the columns that a user's own estimator expects."""

from fedkd.app.scenario.config import Scenario
from fedkd.data.readers.sources import resolve_sources
from fedkd.models.tabular.user_rows import Layout
from fedkd.models.teachers.user_tables import UserTable


def read_layouts(scenario: Scenario) -> dict[str, Layout]:
    """Return the columns, including the label, of each source that is a table."""
    data = scenario.data
    if not data.has_source or data.input_type != "table":
        return {}
    tables = {
        s.name: UserTable.read(s, "train", data.delimiter) for s in resolve_sources(data.source)
    }
    known = [*data.input_columns, data.label_column]
    return {name: table.layout(known) for name, table in tables.items() if table is not None}
