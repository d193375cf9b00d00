"""When the members of a masked sum share the noise that a table's statistics have without DP.

The server asks for this by listing the members' sizes in the terms, from which each derives its
share (:mod:`fedkd.generators.tables.shares`). An honest member either adds that share or does not
upload. Every sum that can be unmasked thus has the noise of one site.

A share alone hides little. If two sums had the same draw, their difference could be one site's
values with only that share. Each sum therefore gets a new draw. Since draws can be averaged, a
client sends its statistics to only one such sum per job, which the server reuses for all seeds.
"""

from fedkd.federation.privacy.allow_list import SHARED_NOISE
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.secure_aggregation.sizes import parse_sizes
from fedkd.federation.privacy.secure_aggregation.terms import Terms, Tolerance, plan_tolerance
from fedkd.generators.perturbation import SiteShare
from fedkd.generators.tables.shares import divide_noise

SHARED_PROCESSING = "shared noise"  # starts the ``processing`` of such a reply in ledgers
MEMBERS_PER_SHARE = 3  # Rely on at most a third of the members, and so on no peer in a small sum.


def num_sharing(tolerance: Tolerance, num_members: int) -> int:
    """Return how many honest members together add all of the noise. With 1, none is shared.

    >>> [num_sharing(plan_tolerance(PrivacyPolicy(), n), n) for n in (3, 5, 6, 24)]
    [1, 1, 2, 8]
    """
    return max(1, min(tolerance.num_honest, num_members // MEMBERS_PER_SHARE))


def has_noise_to_share(policy: PrivacyPolicy) -> bool:
    """Return whether a policy releases a table's statistics without DP."""
    kind = policy.generator
    return kind is not None and kind.shares_noise and not policy.protected_unit


def planned_sharing(policy: PrivacyPolicy, num_members: int, num_enrolled: int = 0) -> int:
    """Return :func:`num_sharing` for a job's masked statistics, if all its clients consent.

    Args:
        policy: The job's policy for a client.
        num_members: The number of clients in the job.
        num_enrolled: The number in the roster, if that is larger.
    """
    if not (has_noise_to_share(policy) and policy.allows(SHARED_NOISE, deployed=False)):
        return 1
    return num_sharing(plan_tolerance(policy, num_members, num_enrolled), num_members)


def agreed_shares(terms: Terms) -> dict[str, SiteShare]:
    """Return each member's share in a sum of statistics, or none if each adds all of its noise.

    Raises:
        ReleaseError: If the sizes are malformed, or lack a member.
    """
    count = num_sharing(terms.tolerance, len(terms.members))
    if count == 1 or "sizes" not in terms.settings:
        return {}
    return divide_noise(parse_sizes(terms.settings, terms.members), count)
