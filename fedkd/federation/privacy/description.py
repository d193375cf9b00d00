"""Human-readable descriptions of ledger entries, mechanisms and privacy guarantees."""

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from fedkd.errors import Notice
from fedkd.federation.privacy.config import PrivacyConfig, PrivacyPolicy, get_mechanism
from fedkd.federation.privacy.mechanisms import MECHANISMS
from fedkd.federation.privacy.secure_aggregation.shared_noise import (
    SHARED_PROCESSING,
    planned_sharing,
)
from fedkd.federation.privacy.secure_aggregation.terms import smallest_sum
from fedkd.federation.releases import ARRAY_RELEASES, STATISTICS
from fedkd.federation.releases.replies import SCALAR_REPLIES
from fedkd.federation.requests import REQUESTS

_UNITS = {
    "record": "adding or removing one training record",
    "person": "adding or removing all of one person's records at one client",
    "client": "adding or removing all of a client's records",
    "document": "adding or removing one private document (released vocabulary only)",
}

DRAFTED_SCHEMA = (
    "The schema was drafted from private files, so ε does not cover its ranges, categories, "
    "words or image sizes."
)

UNPROTECTED_SERVER_DATA = Notice(
    "ε does not cover the server’s labeled samples, or those behind its saved model. The student, "
    "and what the server sends to the clients, can reveal them.",
    code="unprotected_server_data",
)

SEEDED_NOISE = Notice(
    "The noise is seeded, so anyone who knows the seed can subtract it. There is no guarantee, and "
    "ε is only nominal. For a private student, run it without `run.seeded_noise`.",
    code="seeded_noise",
)


def describe_entry(entry: Mapping[str, Any], reveals: str = "") -> str:
    """Describe a ledger entry's content, or what its step ``reveals``, and its privacy cost."""
    uses_dp = entry["unit"] is not None
    if reveals:
        subject = f"masked: {reveals}" if "masked" in entry["arrays"] else reveals
    else:
        subject = _describe_content(str(entry["kind"]), entry["arrays"], uses_dp=uses_dp)
    if entry["row_range"] is None:
        return f"{subject}; no DP, no privacy guarantee"
    count = int(entry["row_range"][1]) - int(entry["row_range"][0])
    if "frequencies" in entry["arrays"]:
        count = int(entry["arrays"]["frequencies"]["shape"][0])
    parameters = entry["parameters"]
    trust = ""
    if "num_honest" in parameters:
        trust = ", if at most {num_colluding:d} clients collude in a sum of {min_survivors:d}+"
    if parameters.get("epsilon_unmasked"):
        trust += "; epsilon {epsilon_unmasked:.4g} if the server unmasks this client's replies"
    processing = getattr(MECHANISMS.find(entry["mechanism"]), "description", entry["mechanism"])
    if str(entry.get("processing")).startswith(SHARED_PROCESSING):
        processing = "with only a share of that noise, which the sum's other clients complete"
    if entry["epsilon_spent"] is None:
        return f"{subject} ({count}), {processing}; no privacy guarantee"
    cost = "no additional privacy cost" if entry["event"] is None else "spends privacy budget"
    return (
        f"{subject} ({count}), {processing}; {cost}: total epsilon {entry['epsilon_spent']:.4g} "
        f"at delta {entry['delta']:g} for {_UNITS[str(entry['unit'])]}"
    ) + trust.format_map(parameters)


def _describe_content(kind: str, arrays: Collection[str], *, uses_dp: bool) -> str:
    """Say what a reply reveals. ``kind`` is its release kind, or without arrays its request's."""
    for request, spec in REQUESTS.items():
        if request == kind and spec.scalar_reply is not None:
            return spec.scalar_reply.reveals
    if kind in SCALAR_REPLIES:
        return SCALAR_REPLIES[kind].reveals
    if kind in ARRAY_RELEASES:
        return ARRAY_RELEASES[kind].describe(arrays)
    statistic = STATISTICS.find(kind)
    if statistic is None:
        return kind
    # A server does not know a client's setting, so its ledger states what holds for any client.
    content = statistic.describe_content(uses_dp=uses_dp, min_document_frequency=1)
    return f"masked: {content}" if "masked" in arrays else content


def mechanism_label(name: str) -> str:
    """Return a privacy mechanism's display name, flagging post-processing without DP."""
    is_heuristic = getattr(MECHANISMS.find(name), "protection", None) == "heuristic"
    return f"none (post-processing: {name})" if is_heuristic else name


def describe_guarantee(policy: PrivacyPolicy) -> str:
    """Describe a policy's privacy guarantee, including its budget and privacy unit."""
    mechanism = get_mechanism(policy)
    if policy.protected_unit is None:
        claim = "No formal privacy guarantee is claimed (mechanism: none, epsilon: none)."
        if mechanism.protection is None:
            return claim
        return f"{claim} Post-processing: {mechanism.name} (predictions {mechanism.description})."
    return f"{mechanism.name}, {describe_limit(policy)}. Method: {mechanism.rationale}."


def describe_limit(policy: PrivacyPolicy) -> str:
    """Describe the budget and the privacy unit of a policy that has a DP mechanism."""
    assert policy.protected_unit is not None
    budget = "no epsilon limit" if policy.epsilon is None else f"epsilon {policy.epsilon:g}"
    return f"{budget} at delta {policy.delta:g}, for {_UNITS[policy.protected_unit]}"


def describe_group_privacy(max_records: int) -> Notice:
    """Warn that record-level DP does not cover a person with up to ``max_records`` records."""
    text = (
        f"Epsilon holds for one record and does not cover a person, who has up to {max_records} "
        "here. Their epsilon can be that many times larger, with a much larger delta."
    )
    return Notice(text, code="person_not_covered", shareable=True, max_records=max_records)


def describe_disclosure(count: int) -> Notice:
    """Say that ``count`` training samples are used as the public transfer set."""
    text = (
        f"{count:,} samples of the training data are treated as public: the server and every "
        "site see their inputs as the transfer set. No privacy guarantee covers them."
    )
    return Notice(text, code="disclosed_samples", count=count)


def describe_trust(policy: PrivacyPolicy) -> str:
    """Describe the assumption behind secure aggregation and distributed DP."""
    shared = get_mechanism(policy.for_statistics()).protection == "noisy-sums"
    loss = "Epsilon no longer holds" if shared else "Replies can be unmasked"
    return f"{loss} if over {policy.max_colluding:.0%} of the clients collude with the server."


def describe_secure_sums(
    privacy: PrivacyConfig, num_clients: int, num_enrolled: int = 0
) -> Iterator[Notice]:
    """Say what a server learns from secure sums by choosing who is in them.

    Args:
        privacy: The job's privacy settings, which bind all of its clients.
        num_clients: The number of clients in the job.
        num_enrolled: The number in the roster, if that is larger. Any of them may collude.
    """
    smallest = smallest_sum(privacy, max(num_clients, num_enrolled))
    size = smallest.min_survivors
    can_omit_clients = size < num_clients
    text = (
        f"The server sees sums over at least {size} of the {num_clients} sites. If "
        f"{privacy.max_colluding:.0%} of all sites collude with it, that leaves a sum of "
        f"{smallest.num_honest} honest ones."
    )
    if can_omit_clients:
        text += " It chooses which. To require more, raise the job's `privacy.min_clients`."
    yield Notice(text, code="smallest_sum", size=size, num_honest=smallest.num_honest)
    if privacy.requires_dp and can_omit_clients:
        text = (
            "DP hides records, but not a site's totals, such as its class rates: the server can "
            f"subtract a sum without that site. `privacy.min_clients = {num_clients}` prevents "
            "this within the job, but tolerates no dropout."
        )
        yield Notice(text, code="exposed_totals", min_clients=num_clients)


def describe_shared_noise(
    policy: PrivacyPolicy, num_clients: int, num_enrolled: int = 0
) -> Iterator[Notice]:
    """Say what a client relies on if a job's masked statistics share their noise without DP.

    Args:
        policy: The job's privacy settings for the client.
        num_clients: The number of clients in the job.
        num_enrolled: The number in the roster, if that is larger.
    """
    count = planned_sharing(policy, num_clients, num_enrolled)
    if count > 1:
        text = (
            "If all sites allow 'shared_noise', each adds only a share of the noise that hides "
            "small counts in the table's statistics, and a small one keeps more weight. In a sum "
            f"over all sites, any {count} are protected like one site with all their people. A "
            "smaller sum has larger shares. If the server unmasks a site's reply, its share "
            "hides little."
        )
        yield Notice(text, code="shared_noise", num_honest=count)


def describe_collusion(epsilon: float) -> Notice:
    """State the total epsilon that remains if the trust behind distributed noise is misplaced."""
    text = (
        f"Worst case: epsilon is {epsilon:.3g} in total if all other sites collude with the "
        "server, since each site adds only a share of the noise."
    )
    return Notice(text, code="unmasked_epsilon", epsilon=epsilon)


def disclaimers(
    privacy: PrivacyConfig | None, *, has_groups: bool = False, trains_in_steps: bool = False
) -> tuple[str, ...]:
    """Return the limitations of a privacy configuration, given whether people have IDs.

    An algorithm that ``trains_in_steps`` has no teachers, whose outputs it could release.
    """
    lines = ["A client's participation, name, sample count and teacher type are not protected."]
    specs = [table.mechanism for table in privacy.override] if privacy else []
    lines += [describe_trust(privacy)] if privacy and privacy.secure_aggregation else []
    units = {spec.resolve().unit for spec in specs if spec is not None}
    units.add(get_mechanism(privacy).unit if privacy else None)
    if None in units and trains_in_steps:
        lines.append("Without a privacy guarantee, any release can allow membership inference.")
    elif None in units:
        lines.append(
            "Without DP, a teacher's predictions can reveal as much as gradients: its class "
            "distribution and, if it overfits, who was in its data. Any metrics on local test "
            "sets have no DP either."
        )
    if None in units and privacy is not None and privacy.statistics:
        lines.append("Statistics over a few samples can reveal those samples.")
    if units == {None}:
        return tuple(lines)
    lines += [
        "A simulation's directory has the clients' data and the secrets of their noise, so the "
        "guarantee does not cover those files.",
        "Noise is sampled in floating point, whereas the proofs assume real numbers.",
        "Simulations account for each seed and configuration separately. A deployed client "
        "accumulates the privacy cost of all its runs.",
    ]
    unit = privacy and privacy.unit
    if unit == "client" or "record" not in units:
        return tuple(lines)
    if unit == "person" or (has_groups and unit is None):
        lines.append("A person with records at several clients spends the budget of each.")
    else:
        lines.append("The guarantee is weaker for a person who contributes several records.")
    return tuple(lines)
