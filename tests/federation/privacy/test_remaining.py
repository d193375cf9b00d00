"""The largest epsilon that still fits a budget."""

import pytest
from dp_accounting import get_epsilon_gaussian, get_sigma_gaussian

from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.remaining import largest_epsilon


def precision(epsilon):
    return get_sigma_gaussian(epsilon, 1e-5) ** -2


def job(epsilon, num_honest=0):
    return [PrivacyEvent("gaussian", precision(epsilon) ** -0.5, num_honest=num_honest)]


@pytest.mark.parametrize(("spent", "num_honest"), [(3, 0), (3, 2), (1, 4)])
def test_largest_epsilon_fills_the_tighter_limit(spent, num_honest):
    policy = PrivacyPolicy(epsilon=5, max_unmasked_epsilon=5)
    left = precision(5) / (num_honest or 1) - precision(spent)
    exact = get_epsilon_gaussian(left**-0.5, 1e-5)
    largest = largest_epsilon(job(spent, num_honest), job(9, num_honest), policy)
    assert exact - 0.011 < largest <= exact


@pytest.mark.parametrize("spent", [job(4.9), job(3, num_honest=4)])
def test_nothing_fits_once_either_limit_is_reached(spent):
    assert largest_epsilon(spent, job(3), PrivacyPolicy(epsilon=5, max_unmasked_epsilon=5)) == 0
