"""The earlier runs from whose students a run's student descends, and the privacy of all together.

A run can start from an earlier student, its *parent*. The new student then also depends on what
clients released for the parent and for the parent's own ancestors, so its ε must cover those too.

A deployed client states the running total of its budget, and its budgets cover different people.
The guarantee of a deployment's jobs is therefore the weakest of theirs. A simulation's ledger
starts at zero, and nothing says which of its rows an ancestor has seen, under whatever site's name.
Its weakest guarantee is therefore composed with that of its ancestors.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Self

from pydantic import BaseModel

from fedkd._utils.files import read_json, write_json
from fedkd.federation.privacy.guarantee import (
    Guarantee,
    compose_runs,
    guarantees_by_client,
    has_gaussian_noise,
    max_unmasked_epsilon,
    weakest_guarantee,
)
from fedkd.federation.run_directory import RunDirectory


class RunPrivacy(BaseModel):
    """What one run's releases guarantee. The defaults are those of a job of fedkd 0.12.

    Attributes:
        guarantees: Each client's guarantee at the end of the run.
        has_running_totals: Whether they include the earlier jobs of the same deployment.
        is_gaussian: Whether all noise is known to be Gaussian, which composes exactly.
        has_seeded_noise: Whether the noise follows from a seed, so that ε is only nominal.
        unmasked_epsilon: The largest ε if all other clients collude, if they shared the noise.
    """

    guarantees: dict[str, Guarantee]
    has_running_totals: bool = True
    is_gaussian: bool = False
    has_seeded_noise: bool = False
    unmasked_epsilon: float | None = None

    @classmethod
    def of(cls, run: RunDirectory, entries: Sequence[Mapping[str, Any]]) -> Self:
        """Summarize the ``entries`` of a run's ledger."""
        has_noise = any(entry.get("epsilon_spent") for entry in entries)
        return cls(
            guarantees=guarantees_by_client(entries),
            has_running_totals=run.deployment.is_file(),
            is_gaussian=has_gaussian_noise(entries),
            has_seeded_noise=has_noise and not run.has_secret_noise,
            unmasked_epsilon=max_unmasked_epsilon(entries),
        )

    def weakest(self, *, under_collusion: bool = False) -> Guarantee:
        """Return the guarantee that holds for every client."""
        guarantee = weakest_guarantee(self.guarantees.values())
        if not (under_collusion and guarantee.unit and self.unmasked_epsilon):
            return guarantee
        epsilon = max(self.unmasked_epsilon, guarantee.epsilon or 0)
        return Guarantee(guarantee.unit, guarantee.delta, epsilon)


class Ancestor(RunPrivacy):
    """An earlier run's contribution to a student's privacy statement.

    Attributes:
        job: The ID of its job, or the name of its run or student.
        num_samples: The total size of its clients.
        released: A description of each client's releases.
        caveats: What the guarantees do not cover.
    """

    job: str
    num_samples: int
    released: dict[str, str]
    caveats: tuple[str, ...]


def read_ancestors(run: RunDirectory) -> list[Ancestor]:
    """Return a run's ancestors, the parent first."""
    stored = read_json(run.ancestors) if run.ancestors.is_file() else ()
    return [Ancestor(**values) for values in stored]


def write_ancestors(run: RunDirectory, ancestors: Sequence[Ancestor]) -> None:
    """Record a run's ancestors, so that their own directories can be deleted."""
    write_json(run.ancestors, [ancestor.model_dump() for ancestor in ancestors])


def read_lineage(run: RunDirectory) -> list[RunPrivacy]:
    """Return the privacy of a run, and then that of its ancestors."""
    return [RunPrivacy.of(run, list(run.records("ledger"))), *read_ancestors(run)]


def lineage_guarantee(lineage: Sequence[RunPrivacy], *, under_collusion: bool = False) -> Guarantee:
    """Return the guarantee of a student. Any client without one in any of its runs voids it.

    Args:
        lineage: The student's run, and then its ancestors.
        under_collusion: Whether to count only each client's own share of any shared noise.
    """
    accounts: list[list[Guarantee]] = []
    continues_account = False
    for run in lineage:
        if not (continues_account and run.has_running_totals):
            accounts.append([])
        accounts[-1].append(run.weakest(under_collusion=under_collusion))
        continues_account = run.has_running_totals
    is_gaussian = all(run.is_gaussian for run in lineage)
    return compose_runs(list(map(weakest_guarantee, accounts)), is_gaussian=is_gaussian)


def epsilon_under_collusion(lineage: Sequence[RunPrivacy]) -> float | None:
    """Return a student's ε if all other clients collude, or None if they never shared noise."""
    if not any(run.unmasked_epsilon for run in lineage):
        return None
    return lineage_guarantee(lineage, under_collusion=True).epsilon


def unprotected_clients(lineage: Iterable[RunPrivacy]) -> list[str]:
    """Return the names of the clients that have released anything without a guarantee."""
    clients = (item for run in lineage for item in run.guarantees.items())
    return list(dict.fromkeys(name for name, guarantee in clients if guarantee.unit is None))
