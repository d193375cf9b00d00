"""The earlier jobs from whose students a run's student descends.

A deployed job can start from the student of an earlier job, its *parent*. The new student then also
depends on what clients released for the parent and for the parent's own ancestors, so its privacy
statement must cover those jobs too.
"""

from __future__ import annotations

from collections.abc import Sequence

from pydantic import BaseModel

from fedkd._utils.files import read_json, write_json
from fedkd.federation.privacy.guarantee import Guarantee
from fedkd.federation.run_directory import RunDirectory


class Ancestor(BaseModel):
    """An earlier job's contribution to a student's privacy statement.

    A client's ε is the running total of its budget, and its budgets cover different people. The
    guarantee of several jobs is therefore the weakest of theirs, not their sum.

    Attributes:
        job: The job's ID.
        num_samples: The total size of its clients.
        released: A description of each client's releases.
        guarantees: Each client's guarantee at the end of the job.
        caveats: What the guarantees do not cover.
    """

    job: str
    num_samples: int
    released: dict[str, str]
    guarantees: dict[str, Guarantee]
    caveats: tuple[str, ...]


def read_ancestors(run: RunDirectory) -> list[Ancestor]:
    """Return a run's ancestors, the parent first."""
    stored = read_json(run.ancestors) if run.ancestors.is_file() else ()
    return [Ancestor(**values) for values in stored]


def write_ancestors(run: RunDirectory, ancestors: Sequence[Ancestor]) -> None:
    """Record a run's ancestors, so that their own directories can be deleted."""
    write_json(run.ancestors, [ancestor.model_dump(mode="json") for ancestor in ancestors])


def inherited_guarantees(run: RunDirectory) -> list[tuple[str, Guarantee]]:
    """Return the name and guarantee of each client in each of a run's ancestors."""
    return [item for ancestor in read_ancestors(run) for item in ancestor.guarantees.items()]
