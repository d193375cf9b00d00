"""Select the tests of ``dev.py test --quick``: the core's cheap tests, and some small runs.

Whole runs take most of the time of the fast tests. In the core, each fast test that starts one is
therefore marked ``whole_run``, and the quick tests leave it out unless ``SMALL_RUNS`` names it.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

# These need the engine only to pass single messages, which is cheap.
MESSAGE_TESTS = ("tests/clients/", "tests/server/")
CORE = (
    "tests/losses/",
    "tests/aggregation/",
    "tests/transport/",
    "tests/calibration/",
    "tests/votes/test_screening.py",
    "tests/methods/",
    "tests/pipeline/",
    "tests/topics/test_clusters.py",
    "tests/topics/test_distillation.py",
    "tests/topics/test_loss.py",
    "tests/topics/test_vocabulary.py",
    "tests/algorithms/",
    "tests/federation/",
    "tests/attacks/",
    *MESSAGE_TESTS,
)
# Faults in the wiring only show in a run: a mechanism can be correct, and never be called. These
# cover noise, masks, the ledger, consent and resuming. A name without brackets selects all cases.
SMALL_RUNS = {
    "tests/aggregation/test_functional.py": (
        "test_soft_labels_equal_distillation_targets_of_a_federated_run",
    ),
    "tests/algorithms/anchored/test_only_probabilities.py": (
        "test_deployed_clients_send_only_probabilities_and_keep_their_consent",
    ),
    "tests/algorithms/test_custom_algorithms.py": (
        "test_state_and_inputs_add_up_and_nothing_else_is_released",
        "test_steps_share_the_budget_and_have_the_noise_that_they_are_charged_for",
        "test_each_record_is_clipped_to_the_bound",
        "test_author_sees_a_steps_exception_and_can_resume",
        "test_run_names_the_clients_that_decline_a_step",
    ),
    "tests/algorithms/test_memory_federation.py": (
        "test_anchored_rounds_have_the_same_clients_losses_and_student",
    ),
    "tests/algorithms/test_sum_precision.py": (
        "test_masked_sums_use_all_32_bits_and_keep_integers_exact",
    ),
    "tests/app/deploy/approval/test_dp_consent.py": (
        "test_gate_refuses_a_job_that_was_approved_without_consent",
        "test_coordinators_epsilon_is_limited_over_jobs_that_were_approved_together",
    ),
    "tests/app/deploy/threats/test_distributed_dp.py": (
        "test_client_refuses_noise_that_it_cannot_vouch_for",
    ),
    "tests/end_to_end/test_privacy_run.py": (
        "test_client_stops_when_budget_is_exhausted_and_others_continue",
        "test_resumed_run_spends_same_budget_as_uninterrupted_run",
        "test_ledger_command_detects_modified_and_missing_entries",
    ),
    "tests/end_to_end/test_private_rounds.py": (
        "test_total_epsilon_equals_an_independent_composition[forced-1-2]",
        "test_interrupted_run_adds_the_charged_noise_once_and_gives_the_same_students",
    ),
    "tests/federation/privacy/test_statistics.py": (
        "test_two_statistics_share_the_budget_and_get_its_noise",
    ),
    "tests/federation/test_deployed_algorithms.py": (
        "test_only_the_first_valid_input_is_accepted",
        "test_exact_clipped_sums_are_computed_once",
        "test_interrupted_step_reveals_nothing_and_starts_from_the_same_state",
    ),
    "tests/topics/test_clusters.py": ("test_subtracting_rounds_isolates_no_document",),
    "tests/topics/test_distillation.py": (
        "test_routing_gives_a_document_to_the_teacher_that_knows_its_theme",
    ),
}
# Of these files, only the small runs are selected.
OTHER_FILES = tuple(file for file in SMALL_RUNS if not file.startswith(CORE))
EXPENSIVE_MARKERS = ("whole_run", "slow", "soak", "gpu")


def is_quick(item: pytest.Item) -> bool:
    """Return whether ``--quick`` runs a collected test."""
    file, _, name = item.nodeid.partition("::")
    if {name, name.partition("[")[0]} & set(SMALL_RUNS.get(file, ())):
        return True
    return file not in OTHER_FILES and not _is_expensive(item)


@contextmanager
def refuse_unmarked_runs(item: pytest.Item) -> Iterator[None]:
    """Fail a test of the core that starts a run without a marker, so the quick tests stay quick."""
    is_guarded = item.nodeid.startswith(CORE) and not item.nodeid.startswith(MESSAGE_TESTS)
    with pytest.MonkeyPatch.context() as patch:
        if is_guarded and not _is_expensive(item):
            patch.setattr("fedkd.app.engines.inline.InlineGrid.__init__", _fail)
        yield


def _is_expensive(item: pytest.Item) -> bool:
    return any(item.get_closest_marker(name) for name in EXPENSIVE_MARKERS)


def _fail(*_, **__) -> None:
    pytest.fail("This test starts a run. Use `MemoryFederation`, or `@pytest.mark.whole_run`.")
