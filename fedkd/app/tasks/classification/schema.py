"""What differential privacy changes about a scenario's data schema."""

from __future__ import annotations

from fedkd.app.scenario.config import Scenario
from fedkd.data.config import DataConfig
from fedkd.data.schema import DataSchema
from fedkd.errors import Notice
from fedkd.federation.privacy.config import PrivacyOverride, PrivacyPolicy
from fedkd.federation.privacy.description import DRAFTED_SCHEMA


def data_settings(scenario: Scenario) -> DataConfig:
    """Return ``[data]``. With DP, simulated clients repair invalid cells, like deployed ones."""
    if scenario.data.on_bad_cells is None and uses_dp(scenario):
        return scenario.data.model_copy(update={"on_bad_cells": "repair"})
    return scenario.data


def schema_warnings(scenario: Scenario) -> list[Notice]:
    """Warn if a run with DP shares a schema that was drafted from private files."""
    file = scenario.data.schema_
    if file and uses_dp(scenario) and DataSchema.read(file).is_drafted:
        remedy = "Take its values from public knowledge, then delete its `origin` property."
        notes = [Notice(f"{DRAFTED_SCHEMA} {remedy}", code="drafted_schema")]
        if scenario.labels.bins:
            text = (
                "`fedkd init` also derives `labels.bins` and `labels.values` from private files, "
                "and ε does not cover them. Choose the edges from public knowledge, and delete "
                "`labels.values` to use the bins' midpoints."
            )
            notes.append(Notice(text, code="drafted_bins"))
        return notes
    return []


def uses_dp(scenario: Scenario) -> bool:
    """Return whether any client has a privacy budget or a DP mechanism."""
    if scenario.privacy is None:
        return False
    policies: list[PrivacyPolicy | PrivacyOverride] = [scenario.privacy, *scenario.privacy.override]
    return any(p.epsilon or (p.mechanism and p.mechanism.resolve().unit) for p in policies)
