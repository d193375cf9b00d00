"""The privacy unit of each simulated client, and the dataset size that goes with it."""

from collections import Counter

from fedkd.app.scenario.config import Scenario
from fedkd.data.split.federated_data import FederatedData
from fedkd.errors import Notice
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.description import describe_group_privacy
from fedkd.federation.privacy.policy import resolve_unit, scenario_error_paths


def client_policy(scenario: Scenario, index: int, name: str) -> PrivacyPolicy:
    """Return a client's policy, whose unit defaults to the person if the data has a group column.

    Raises:
        PolicyError: If the client's mechanism cannot protect people.
    """
    privacy = scenario.plan.privacy
    policy = privacy.for_client(index, name)
    with scenario_error_paths(privacy, index, name):
        return resolve_unit(policy, policy.unit, has_groups=bool(scenario.data.group_column))


def count_people(scenario: Scenario, federation: FederatedData) -> dict[str, int]:
    """Return the number of people in the training set of each client with person-level DP."""
    if not scenario.data.group_column:
        return {}
    return {
        client.name: len(set(client.train.group))
        for index, client in enumerate(federation.clients)
        if client_policy(scenario, index, client.name).protected_unit == "person"
    }


def public_sizes(scenario: Scenario, federation: FederatedData) -> list[int]:
    """Return the training set size that each client reports: its people, or else its records."""
    people = count_people(scenario, federation)
    return [people.get(client.name, len(client.train)) for client in federation.clients]


def group_privacy_warnings(scenario: Scenario, federation: FederatedData) -> list[Notice]:
    """Warn if a client with record-level DP has several records of one person."""
    sizes = [
        max(Counter(client.train.group).values())
        for index, client in enumerate(federation.clients)
        if client.train.group
        and client_policy(scenario, index, client.name).protected_unit == "record"
    ]
    return [describe_group_privacy(max(sizes))] if max(sizes, default=1) > 1 else []


def seeds_per_budget(scenario: Scenario) -> int:
    """Count the seeds that share a privacy budget: all in a deployment, one in a simulation."""
    return len(scenario.seeds) if scenario.plan.is_job else 1
