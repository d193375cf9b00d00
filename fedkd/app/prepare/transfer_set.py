"""Augment a scenario's transfer set, and warn if it is too small or off-domain."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import product

from fedkd.app.prepare.forecast.expected_steps import Usage
from fedkd.app.prepare.forecast.privacy_units import seeds_per_budget
from fedkd.app.scenario.choices.top_up import obstacle_to_top_up
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.generators import IMAGE_ADVICE, choose_generator
from fedkd.data.samples import Samples, concat_datasets
from fedkd.data.split.federated_data import FederatedData, PublicSets
from fedkd.data.types import concat_inputs
from fedkd.data.types.base import Inputs
from fedkd.errors import DataError, Notice, PolicyError, ScenarioError
from fedkd.federation.multi_round import count_rounds
from fedkd.federation.teacher_rounds import TeacherRounds

OFF_DOMAIN_AUC = 0.9
SMALL_TRANSFER_SIZE = 1000  # From here on, public samples did about as well as synthetic ones.


def augment_transfer_set[Data: (FederatedData, PublicSets)](
    data: Data, test: Inputs, scenario: Scenario, seed: int
) -> Data:
    """Append augmented samples to the transfer set, omitting duplicates and ``test`` samples.

    Args:
        data: The datasets of one seed, with the original transfer set.
        test: Inputs of the test set.
        scenario: The scenario, whose plan limits the new samples.
        seed: Seed of the run.

    Returns:
        A copy of ``data`` with the new samples, if any, and with warnings about the transfer set.

    Raises:
        ScenarioError: If augmentation was requested, but the input type does not support it.
    """
    if data.is_sampled:
        return data
    if scenario.plan.secure_sum is not None:
        data = _omit_test_inputs(data, test)
    inputs: Inputs = data.transfer.inputs
    labeled: Inputs = test
    if not test and isinstance(data, FederatedData):
        labeled = concat_inputs(client.train.inputs for client in data.clients)
    notices: list[str] = [*_check_domain(scenario, inputs, labeled)]
    notices += _suggest_synthetic(scenario, inputs, is_off_domain=bool(notices))
    data = replace(data, warnings=(*data.warnings, *notices))
    if not scenario.plan.has_client_data:  # Clients repeat the draw, and lack the test set.
        test = test[:0]
    augmented = draw_augmented(inputs, test, data.class_names, scenario, seed)
    if augmented is None:
        return data
    # A job is not shortened: it is created without the sites' sizes and quotas.
    if scenario.plan.tops_up and scenario.plan.has_client_data and isinstance(data, FederatedData):
        augmented = augmented[: _num_usable(scenario, data, augmented)]
    return _append(data, augmented)


def _append[Data: (FederatedData, PublicSets)](data: Data, augmented: Inputs) -> Data:
    if not augmented:
        return data
    new = Samples.of(augmented)
    return replace(data, transfer=concat_datasets([data.transfer, new]), num_augmented=len(new))


def _num_usable(scenario: Scenario, data: FederatedData, augmented: Inputs) -> int:
    """Return how many samples of a top-up the simulated clients' sizes and quotas allow.

    A default must not make a client refuse a run that it would otherwise serve.
    """
    policies = [scenario.plan.privacy.for_client(i, c.name) for i, c in enumerate(data.clients)]
    limited = {i: p for i, p in enumerate(policies) if p.max_queries or p.max_bytes}
    if not limited:
        return len(augmented)

    def count_refusals(count: int) -> int:
        usage = Usage(scenario, _append(data, augmented[:count]))
        num_refusals = 0
        for (index, policy), with_baselines in product(limited.items(), (False, True)):
            limits = usage.limits(index, with_baselines=with_baselines)
            try:
                limits.check(policy, seeds_per_budget(scenario))
            except PolicyError:
                num_refusals += 1
        return num_refusals

    return bisect_right(range(1, len(augmented) + 1), count_refusals(0), key=count_refusals)


def draw_augmented(
    inputs: Inputs, test: Inputs, class_names: Sequence[str], scenario: Scenario, seed: int
) -> Inputs | None:
    """Return a scenario's augmented samples, if any. Deployed clients repeat this to verify them.

    Args:
        inputs: The original transfer set.
        test: Inputs of the test set, which no new sample may duplicate.
        class_names: The job's classes.
        scenario: The scenario.
        seed: Seed of the run.

    Raises:
        ScenarioError: If the scenario asks to augment inputs that cannot be augmented.
    """
    count = scenario.plan.data.transfer.num_augmented
    if count == 0:
        return None
    from fedkd.methods import transfer  # noqa: PLC0415  # imports PyTorch

    # The plan cannot tell that a user's module reads images, which it would not top up.
    if scenario.plan.tops_up and inputs.name != "image":
        count = transfer.top_up_size(inputs, class_names)
    if not count:
        return None
    held_out = transfer.student_samples(scenario.data, len(inputs), 0).held_out
    augmented = transfer.augmented_samples(
        inputs, count, seed, class_names=class_names, num_held_out=len(held_out), exclude=test
    )
    if augmented is None and not scenario.plan.tops_up:
        message = f"$key is $value, but {inputs.name!r} inputs cannot be augmented. Remove it."
        raise ScenarioError(message, key="data.transfer.num_augmented", value=count)
    return augmented


def _omit_test_inputs[Data: (FederatedData, PublicSets)](data: Data, test: Inputs) -> Data:
    """Drop transfer rows that equal a test row, even by chance, since masking clients refuse them.

    Two sums of predictions for the same input could be subtracted from each other.
    """
    taken = set(test.duplicate_keys())
    kept = [i for i, key in enumerate(data.transfer.inputs.duplicate_keys()) if key not in taken]
    count = len(data.transfer) - len(kept)
    if not count:
        return data
    message = f"With $key, the transfer set must omit {count} rows that equal a test row."
    if not kept:
        hint = "None would remain. Set `data.test_size = 0`, or turn off secure aggregation."
        raise ScenarioError(message, key="privacy.secure_aggregation", value=True, hint=hint)
    notice = Notice(
        message.replace("$key", "secure aggregation"),
        "transfer_overlap",
        shareable=True,
        count=count,
    )
    return replace(data, transfer=data.transfer.select(kept), warnings=(*data.warnings, notice))


def _check_domain(scenario: Scenario, transfer: Inputs, labeled: Inputs) -> Iterator[str]:
    """Warn if a separate transfer set is unlike the test samples, or else the clients' own."""
    if not scenario.plan.data.transfer.source:
        return
    from fedkd.data.checks.domain_shift import domain_auc  # noqa: PLC0415  # imports scikit-learn

    auc = domain_auc(transfer, labeled)
    if auc <= OFF_DOMAIN_AUC:
        return
    advice = "Add in-domain or more varied samples to `data.transfer.source`"
    tables = scenario.student, scenario.teacher, *scenario.teacher.override
    if any(table.model == "bow" for table in tables):
        advice += ", or give teachers and student `model = 'encoder'` with the same `name`"
    text = (
        f"The transfer set is off-domain: a classifier tells it from the labeled samples with "
        f"AUC {auc:.2f}, which can cost the student much accuracy. {advice}."
    )
    if transfer.name == "image":
        text += f" {IMAGE_ADVICE}"
    yield Notice(text, code="off_domain_transfer_set", shareable=True, auc=auc)


def _suggest_synthetic(
    scenario: Scenario, inputs: Inputs, *, is_off_domain: bool
) -> Iterator[Notice]:
    """Warn of few or unrelated public samples, if the same rounds could use synthetic ones."""
    plan = scenario.plan
    size = len(inputs)
    is_weak = is_off_domain or size < SMALL_TRANSFER_SIZE
    has_rounds = plan.algorithm.validates_student and count_rounds(plan.algorithm) > 1
    is_allowed = plan.privacy.allows("exact_statistics", deployed=False)
    # Models that are too expensive to top up also need real samples.
    if not (is_weak and has_rounds and is_allowed) or obstacle_to_top_up(scenario):
        return
    # The settings do not tell what a user's module reads, but the samples do.
    data = plan.data.model_copy(update={"input_type": inputs.name})
    kind = choose_generator(data, plan.teacher, plan.student, plan.privacy)
    if kind is not None and plan.data.labeled:
        text = (
            f"{'Unrelated' if is_off_domain else f'Only {size}'} public samples probably give a "
            "worse student than none. Remove `data.transfer` to draw synthetic queries, for which "
            "the sites also send statistics."
        )
        yield Notice(text, code="weak_public_set", shareable=True, count=size)


def check_samples_per_round(rounds: TeacherRounds, num_transfer: int) -> None:
    """Raise :class:`DataError` if the transfer set is too small to give each round new samples."""
    if rounds.samples_per_round is None:
        return
    if rounds.count * rounds.num_queries(num_transfer) > num_transfer:
        limit = num_transfer // rounds.count
        raise DataError(
            f"$key is $value, but {rounds.count} rounds share {num_transfer} transfer samples.",
            key="algorithm.samples_per_round",
            value=rounds.samples_per_round,
            hint=f"Set it to at most {limit}." if limit else "Use fewer rounds.",
        )
