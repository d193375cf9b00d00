"""Read the spent privacy budget from a directory's ledgers, for ``fedkd deploy status``.

This takes no lock, loads no plugin and sends nothing, so it also works while a client trains or
its service is down. The result is kept out of the status file, ``/health`` and ``/metrics``.
"""

from pathlib import Path

from pydantic import BaseModel

from fedkd._utils.files import read_json_or_none, read_text_or_none
from fedkd._utils.nesting import parse_toml
from fedkd._utils.toml_files import validate_file
from fedkd.app.deploy.status import BudgetStatus
from fedkd.config import Fraction, PositiveFloat
from fedkd.errors import FedkdError, PolicyError
from fedkd.federation.deployment_settings import STATE_DIR, WORK_DIR, is_server
from fedkd.federation.privacy.accountant import compute_epsilon, compute_unmasked_epsilon
from fedkd.federation.privacy.budget import SEEN_FILE, open_budget
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.guarantee import get_privacy_unit, guarantees_by_client, weakest_unit
from fedkd.federation.privacy.ledger import LEDGER_FILE, LedgerEntry, read_ledger
from fedkd.federation.privacy.policy import POLICY_FILE


class _PolicyBudget(BaseModel):
    """The budget in a policy. Validating its mechanisms too would import PyTorch and plugins."""

    epsilon: PositiveFloat | None = None
    delta: Fraction = PrivacyPolicy.model_fields["delta"].default
    max_unmasked_epsilon: PositiveFloat | None = None


def read_spending(folder: Path) -> list[BudgetStatus]:
    """Return a client's own total, or the totals that the clients last reported to a server."""
    try:
        return _reported_totals(folder) if is_server(folder) else [_own_total(folder)]
    except (FedkdError, OSError, ValueError) as error:  # The rest of the status is still of use.
        return [BudgetStatus(error=str(error))]


def _own_total(folder: Path) -> BudgetStatus:
    """Compose the current budget's releases, at the δ of the client's policy."""
    state = folder / STATE_DIR
    ledger = open_budget(state, "").ledger
    seen = read_json_or_none(state / SEEN_FILE)
    if isinstance(seen, int) and seen > ledger.head[0]:
        return BudgetStatus(error=f"The server reports entry {seen}, which {LEDGER_FILE} lacks.")
    text = read_text_or_none(folder / POLICY_FILE) or ""
    values = parse_toml(text)
    policy = validate_file(_PolicyBudget, values, POLICY_FILE, text, error_type=PolicyError)
    spending = BudgetStatus(budget=policy.epsilon)
    unit = weakest_unit(ledger.units)
    if unit is None:
        return spending
    spending.epsilon = compute_epsilon(ledger.events, policy.delta)
    spending.delta = policy.delta
    spending.unit = unit if ledger.events else None
    if policy.epsilon is not None:
        spending.remaining = max(0.0, policy.epsilon - spending.epsilon)
    if any(event.num_honest for event in ledger.events):
        spending.unmasked_epsilon = compute_unmasked_epsilon(ledger.events, policy.delta)
        spending.unmasked_budget = policy.max_unmasked_epsilon or policy.epsilon
    return spending


def _reported_totals(folder: Path) -> list[BudgetStatus]:
    """Read the last run with a release. Each release states its client's total over all jobs."""
    runs = (
        (file.parents[1].name, releases)
        for file in (folder / WORK_DIR).glob(f"runs/*/*/*/{LEDGER_FILE}")
        if (releases := [entry for entry in read_ledger(file) if get_privacy_unit(entry)])
    )
    job, latest = max(runs, key=lambda run: _order(run[1][-1]), default=("", []))
    return [
        BudgetStatus(client=name, job=job, **vars(guarantee))
        for name, guarantee in sorted(guarantees_by_client(latest).items())
    ]


def _order(entry: LedgerEntry) -> tuple[str, int]:
    """Order releases by their time, and within a second by their place in the client's ledger.

    The files' own times would not do, since a copied or restored directory has other ones.
    """
    return entry.get("time", ""), entry.get("receipt", {}).get("number", 0)
