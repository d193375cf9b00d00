"""The contract test of a federated algorithm, for the test suites of plugins."""

import math
import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import numpy as np
from flwr.app import Message

from fedkd._utils.arrays import AnyArray
from fedkd._utils.files import read_arrays
from fedkd.algorithms.anchored import AnchoredRounds
from fedkd.app.api.scenarios import simulating
from fedkd.app.binding.python_inputs import ScenarioLike, open_scenario
from fedkd.app.engines.apps import import_app_module
from fedkd.app.engines.inline import MessageHook
from fedkd.app.prepare.classifier_data import build_federation
from fedkd.app.prepare.forecast.expected_steps import Usage
from fedkd.app.prepare.forecast.limits import Limits
from fedkd.app.prepare.topic_data import build_topic_federation, client_limits, split_corpus
from fedkd.app.run.runner import open_engine, run_seed
from fedkd.app.run.task_type import get_task
from fedkd.app.scenario.compatibility import find_conflicts
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.errors import ArgumentError, FedkdError
from fedkd.federation.privacy.accountant import compute_epsilon
from fedkd.federation.privacy.config import PrivacyConfig
from fedkd.federation.privacy.ledger import LEDGER_FILE, open_ledger
from fedkd.federation.protocol.messages import ROUND, parse_request
from fedkd.federation.releases.statistic import Query
from fedkd.federation.releases.steps import ClippedSums, EncodedSums
from fedkd.federation.requests import STEP
from fedkd.federation.run_directory import MODEL_DIR, RunDirectory
from fedkd.federation.step import Step
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.training.trainer import predict_proba
from fedkd.results.seed_result import read_result
from fedkd.topics.topic_model import load_topic_model

__all__ = ["check_algorithm"]

CHECKS = ("ledger", "masked", "resumed", "ray", "bound")
_PASSED = "passed"
_UNDERSTATEMENT = 0.01
_DP_KEYS = {"epsilon", "mechanism", "unit", "override"}


@simulating()
def check_algorithm(
    scenario: ScenarioLike,
    overrides: Mapping[str, Any] | None = None,
    *,
    checks: Collection[str] = CHECKS,
    atol: float = 0.01,
) -> dict[str, str]:
    """Simulate a scenario's first seed several times, and check the runtime's promises.

    - "ledger": no client sends or spends more than the schedule and its budget allow.
    - "masked": without noise, secure aggregation gives the same result as plain sums. The limits
      of anchored rounds on single clients are turned off for this.
    - "resumed": a server that keeps crashing gives exactly the uninterrupted result.
    - "ray": Ray gives exactly the inline result.
    - "bound": removing a person moves each ``ClippedSums`` by at most its bound, even if that is
      understated a hundredfold.

    A result is the returned arrays, and the test predictions of the students and of the clients'
    models. For built-in rounds that end in soft labels, it is those; for topic models, the topics.
    "masked" compares a custom algorithm's soft labels in place of its students. With independent
    teachers, turn off instance weights and prior correction, which differ in secure aggregation.
    So does the calibration of uniformly weighted teachers, unless the clients have equal sizes.

    Args:
        scenario: A small scenario with a custom or built-in algorithm, as for ``fedkd.run``.
        overrides: Settings to change. Nothing is written to ``run.output_dir``.
        checks: The checks to run.
        atol: The difference that "masked" allows, since masked predictions are rounded.

    Returns:
        For each check, "passed" or why it was skipped.

    Raises:
        AssertionError: If a check fails. The message starts with its name.
        ValueError: If a check is unknown.
    """
    if unknown := sorted(set(checks) - set(CHECKS)):
        raise ArgumentError(f"$key must be among {CHECKS}: $value.", key="checks", value=unknown)
    with (
        patch.dict(os.environ, FEDKD_CACHE="off"),  # Cached steps would equal themselves.
        open_scenario(scenario, overrides) as resolved,
        TemporaryDirectory() as folder,
    ):
        get_task(resolved).check(resolved)
        # The check "bound" repeats past steps, so these clients must keep all their inputs.
        with patch.object(import_app_module("clients.step_runner"), "prune_before"):
            reference = _simulate(resolved, Path(folder))
        contract = _Contract(resolved, Path(folder), reference, atol)
        outcomes = {}
        for name in checks:
            try:
                outcomes[name] = getattr(contract, name)()
            except (AssertionError, FedkdError) as error:
                raise AssertionError(f"{name}: {error}") from error
        return outcomes


class _CrashError(BaseException):
    """Stops the server, past any handler of the algorithm."""


@dataclass(frozen=True)
class _Contract:
    """One method per check, which compares further runs in ``root`` with the ``reference``."""

    scenario: AnyScenario
    root: Path
    reference: RunDirectory
    atol: float

    def ledger(self) -> str:
        for client, limits in zip(self._clients, self._limits(), strict=True):
            ledger = open_ledger(client.folder.resolve() / LEDGER_FILE)
            policy = client.policy
            _assert_at_most("queries", ledger.samples_released, limits.max_queries)
            _assert_at_most("bytes", ledger.bytes_sent, limits.max_bytes)
            epsilon = compute_epsilon(ledger.events, policy.delta)
            _assert_at_most("epsilon", epsilon, policy.epsilon or math.inf)
        return _PASSED

    def masked(self) -> str:
        privacy = self.scenario.model_dump(exclude_unset=True).get("privacy") or {}
        exact = {key: value for key, value in privacy.items() if key not in _DP_KEYS}
        tables = [PrivacyConfig(**exact | {"secure_aggregation": on}) for on in (False, True)]
        plain, masked = (self.scenario.model_copy(update={"privacy": table}) for table in tables)
        if type(plain.plan.algorithm) is not type(self.scenario.plan.algorithm):
            return "skipped: the algorithm does not run without noise"
        # The teachers' steps adapt to secure aggregation, or there is a rule against it.
        steps = (step for client in self._clients for step in client.schedule)
        is_fixed = self.scenario.plan.algorithm.trains_topics
        has_individual = any(s.individual and (s.has_own_entry or is_fixed) for s in steps)
        if has_individual or find_conflicts(masked):
            return "skipped: the steps or settings rule out secure aggregation"
        # A run with the settings of the reference is already in `root`. Anchored rounds need
        # another one, since their limits on single clients cannot act under masks.
        is_anchored = isinstance(plain.plan.algorithm, AnchoredRounds)
        with patch("fedkd.methods.anchored_update.MIN_CLIENTS_TO_CLIP", math.inf):
            expected = _simulate(plain, self.root / "unlimited" if is_anchored else self.root)
        return _compare(_simulate(masked, self.root), expected, self.atol)

    def resumed(self) -> str:
        pending: set[object] = set()
        seen: set[object] = set()

        def crash_once_per_step(direction: str, message: Message, data: bytes) -> None:
            if direction == "down" and message.metadata.message_type == STEP:
                fields = parse_request(message.content)
                pending.add((fields["step"], fields.get(ROUND)))
            elif (
                direction == "up" and pending - seen
            ):  # A client has worked, but its reply is lost.
                seen.update(pending)
                raise _CrashError

        while True:
            with suppress(_CrashError):
                run = _simulate(self.scenario, self.root / "resumed", crash_once_per_step)
                return _compare(run, self.reference)

    def ray(self) -> str:
        if find_spec("ray") is None:
            return "skipped: Ray is not installed"
        return _compare(_simulate(self.scenario, self.root / "ray", backend="ray"), self.reference)

    def bound(self) -> str:
        outcome = "skipped: no client took a step with ClippedSums"
        for client in self._clients:
            for step in client.schedule:
                was_taken = (client.folder / "steps" / str(step.round) / step.name).is_dir()
                if was_taken and isinstance(step.release, ClippedSums):
                    for factor in (1, _UNDERSTATEMENT):
                        max_norm = factor * step.release.max_norm
                        sums = replace(step.release, max_norm=max_norm, precision=None)
                        effect = _effect_of_one_person(client, step, sums)
                        _assert_at_most(
                            f"a person's effect on {step.name!r}", effect, sums.max_norm
                        )
                    outcome = _PASSED
        return outcome

    def _limits(self) -> list[Limits]:
        scenario = self.scenario
        seed = scenario.seeds[0]
        if isinstance(scenario, Scenario):
            usage = Usage(scenario, build_federation(scenario, seed))
            return [usage.limits(index, with_baselines=True) for index in range(len(self._clients))]
        data = build_topic_federation(scenario, split_corpus(scenario, seed), seed)
        return client_limits(scenario, data)

    @cached_property
    def _clients(self) -> list[Any]:
        load = import_app_module("clients.client").load_client
        return [load(self.reference.client(index)) for index in range(self.scenario.clients.count)]


def _simulate(
    scenario: AnyScenario,
    root: Path,
    on_message: MessageHook | None = None,
    backend: str = "inline",
) -> RunDirectory:
    """Run or resume the first seed in ``root``, without baselines or a report."""
    changes = {"output_dir": str(root), "backend": backend}
    scenario = scenario.model_copy(update={"run": scenario.run.model_copy(update=changes)})
    with open_engine(scenario, on_message) as grid_for:
        return run_seed(scenario, scenario.seeds[0], grid_for)


def _read_result(run: RunDirectory, *, exact: bool) -> dict[str, AnyArray]:
    if run.soft_labels.is_file():
        return {"soft labels": np.load(run.soft_labels)}
    if read_result(run).vocab_size:
        model = load_topic_model(run.main_student)
        return {"words": np.array(model.vocabulary), "topics": model.components_}
    result = read_arrays(run.arrays) if run.arrays.is_file() else {}
    if read_result(run).trains_in_steps and not exact:
        # A student's training can amplify the last bit of its soft labels beyond any tolerance.
        for file in run.transfer_predictions.glob("*/probs.npy"):
            result["soft labels"] = np.load(file)
    else:
        for file in run.students.glob("*/predictions.npz"):
            result[f"the student {file.parent.name}"] = read_arrays(file)["test"]
    test = run.public_inputs("test")
    models = run.find_client_models([MODEL_DIR]) if test else {}
    return result | {
        f"the model of {name}": predict_proba(load_classifier(folder), test)
        for name, folder in models.items()
    }


def _compare(run: RunDirectory, reference: RunDirectory, atol: float = 0.0) -> str:
    actual = _read_result(run, exact=not atol)
    expected = _read_result(reference, exact=not atol)
    np.testing.assert_equal(sorted(actual), sorted(expected))
    for name, array in expected.items():
        if array.dtype.kind == "f":
            np.testing.assert_allclose(actual[name], array, rtol=0, atol=atol, err_msg=name)
        else:
            np.testing.assert_array_equal(actual[name], array, err_msg=name)
    return _PASSED


def _assert_at_most(subject: str, value: float, limit: float) -> None:
    if not (value <= limit or math.isclose(value, limit)):
        raise AssertionError(f"The limit on {subject} is {limit:g}, but a client has {value:g}.")


def _effect_of_one_person(client: Any, step: Step, sums: ClippedSums) -> float:
    """Return the change in a client's noiseless release when its first privacy unit is removed."""
    site = import_app_module("clients.site").LocalSite(client, replace(step, release=sums))
    compute = import_app_module("clients.step_runner").exact_integers
    integers = EncodedSums(name=step.name, sums=sums)
    query = Query(site.facts.num_classes, ())
    difference = compute(site, integers, query)
    data = client.load_private_data("private")
    unit = client.policy.protected_unit
    people = np.asarray(data.group if unit == "person" else range(len(data)))
    rest = data.select(np.flatnonzero(people != people[0]))
    if unit != "client" and len(rest):
        with patch.object(type(client), "load_private_data", return_value=rest):
            difference -= compute(site, integers, query)
    return float(np.linalg.norm(difference)) / (sums.scale * integers.resolution(query))
