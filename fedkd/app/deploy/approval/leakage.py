"""Attack a job on the client's own data before approval, and enforce the operator's limit.

Jobs with DP are never attacked: the coordinator sees the decision, which ε would not cover.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import chdir
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from fedkd.app.deploy.approval.plan import JobPlan
from fedkd.app.scenario.config import TopicScenario
from fedkd.errors import Notice, PolicyError
from fedkd.federation.protocol.sampling import Template
from fedkd.methods import parse_methods
from fedkd.models import parse_teacher

if TYPE_CHECKING:
    from fedkd.app.audit.attacks.scoring import AttackResult
    from fedkd.app.audit.trials import Scores

LIMIT_KEY = "approval.max_membership_auc"


@dataclass(frozen=True)
class Leakage:
    """The outcome of attacking one job.

    Attributes:
        results: The metrics of each attack. Empty if none could be run.
        reason: Why none could be run.
        gaps: The releases from the training set that were not attacked, as noun phrases.
    """

    results: dict[str, AttackResult] = field(default_factory=dict)
    reason: str = ""
    gaps: tuple[str, ...] = ()

    @property
    def strongest(self) -> str:
        """Name of the attack with the highest AUC."""
        return max(self.results, key=lambda attack: self.results[attack].auc)


def measure_leakage(plan: JobPlan) -> Leakage | None:
    """Train on part of the private data and attack the releases. Return None for a job with DP."""
    if plan.mechanism.unit:
        return None
    # These import scikit-learn, which no other step of an approval needs.
    from fedkd.app.audit.attacks.scoring import evaluate_attack  # noqa: PLC0415

    try:
        with chdir(plan.folder):
            scores, gaps = _attack(plan)
        results = {
            attack: evaluate_attack(*sides, delta=plan.policy.delta, seed=0)
            for attack, sides in scores.items()
        }
    except Exception as error:  # The job's data is untrusted, and the teacher not yet validated.
        return Leakage(reason=f"the trial run failed ({error})")
    if len(plan.seeds) > 1:  # Each has its own public data, so the first can be a decoy.
        gaps.append("the seeds after the first")
    reason = "this client has too few samples, or sends nothing that fedkd can attack"
    return Leakage(results, "" if results else reason, tuple(gaps))


def refuse_unattended_attack(plan: JobPlan) -> None:
    """Raise :class:`PolicyError` if checking the limit would attack the job in the service.

    The attacks run the job's models and queries on private data. The server would see how long
    they took and what they decided, without any release in the ledger.
    """
    if not plan.mechanism.unit:
        raise PolicyError(
            "$key is $value, so only an operator can approve a job without DP.",
            key=LIMIT_KEY,
            value=plan.own_policy.approval.max_membership_auc,
            code="needs_operator",
            hint="Run `fedkd deploy review DIR JOB`, and then `approve`.",
        )


def check_leakage(plan: JobPlan, leakage: Leakage | None) -> None:
    """Raise :class:`PolicyError` unless a job is shown to be within the policy's limit, if any.

    The error is recorded in the ledger, so it contains no measurement.

    Args:
        plan: The job.
        leakage: The result of :func:`measure_leakage`.
    """
    limit = plan.own_policy.approval.max_membership_auc
    if limit is None:
        return
    if leakage is None:
        epsilon = math.inf if plan.epsilon is None else plan.epsilon
        if plan.unmasked_epsilon and plan.own_policy.max_unmasked_epsilon is None:
            epsilon = plan.unmasked_epsilon  # The operator has not agreed to rely on the peers.
        # No test beats randomized response (Kairouz et al., ICML 2015).
        highest = min(1.0, 1 / (1 + math.exp(-epsilon)) + plan.policy.delta)
        finding = f"The job's epsilon of {epsilon:.3g} permits a membership AUC of {highest:.2f}"
    elif leakage.results:
        highest = max(result.high for result in leakage.results.values())
        finding = "The attacks in `fedkd deploy review` may reach a higher membership AUC"
    else:
        message = "$key is $value, but the job cannot be measured. `fedkd deploy review` says why."
        hint = "Use `epsilon` instead of the limit, or remove it."
        raise PolicyError(message, key=LIMIT_KEY, value=limit, code="unmeasured", hint=hint)
    if highest > limit:
        hint = "Ask for a job that reveals less, or replace the limit with a budget in `epsilon`."
        message = f"$key is $value. {finding}."
        raise PolicyError(message, key=LIMIT_KEY, value=limit, code="exposed", hint=hint)


def describe_leakage(plan: JobPlan, leakage: Leakage | None) -> Iterator[str]:
    """Say in plain words what the attacks found, and what they did not try."""
    if leakage is None:
        return
    yield "Membership inference: could the coordinator tell whether a record is in your data?"
    is_masked = plan.seeds[0].config.secure_aggregation
    if leakage.results and is_masked:
        text = (
            "  These numbers are for this client's own contribution before masking, not for the "
            "secure sum. They apply if the coordinator can subtract all other clients, for "
            "example by colluding with them. A crafted student needs no collusion. Other attacks "
            "on the sum are weaker; `fedkd audit` measures them in a simulation."
        )
        yield Notice(text, code="membership_without_peers")
    if leakage.results:
        target = "your unmasked contribution" if is_masked else "what this client sends"
        yield from _describe_results(leakage, target)
    else:
        text = f"  Not estimable: {leakage.reason}. Assume that it can."
        yield Notice(text, code="membership_not_estimable")
    untried = [*leakage.gaps, "metrics on the test set", "several jobs combined"]
    yield Notice(f"  Not attacked: {'; '.join(untried)}.", code="not_attacked", gaps=leakage.gaps)


def _describe_results(leakage: Leakage, target: str) -> Iterator[str]:
    best = leakage.results[leakage.strongest]
    yield Notice(
        f"  Given one of your records and a similar outsider, the best attack "
        f"({leakage.strongest}) on {target} picks yours {best.auc:.0%} of the time; guessing "
        "gives 50%. "
        f"That is an AUC of {best.auc:.2f} (95% interval {best.low:.2f} to {best.high:.2f}).",
        code="membership_auc",
        auc=best.auc,
        low=best.low,
        high=best.high,
        attacks={name: result.auc for name, result in sorted(leakage.results.items())},
    )
    if any(name.startswith(("forged-", "crafted-")) for name in leakage.results):
        text = (
            "  A forged generator or a crafted student aims at about one record per class, in each "
            "round and seed. Any record can be chosen."
        )
        yield Notice(text, code="targeted_attacks")
    rates = [rate for result in leakage.results.values() if (rate := result.tpr["1pct"])]
    if rates:
        rate = max(rates, key=lambda rate: rate.tpr)
        yield Notice(
            f"  An attack that wrongly flags 1% of outsiders finds {rate.tpr:.0%} of your records "
            f"(TPR at 1% FPR, {rate.low:.0%} to {rate.high:.0%}).",
            code="membership_tpr",
            tpr=rate.tpr,
        )
    else:
        text = f"  The TPR at 1% FPR is not estimable from {best.num_nonmembers} held-out records."
        yield Notice(text, code="tpr_not_estimable")
    tried = ", ".join(f"{name} ({result.auc:.2f})" for name, result in leakage.results.items())
    yield (
        f"  These are lower bounds: better attacks may exist. fedkd tried "
        f"{tried} on {best.num_members} records and as many held-out ones, "
        "as an attacker who has the candidates and knows two thirds of the training set."
    )


def _attack(plan: JobPlan) -> tuple[Scores, list[str]]:
    """Return the attacks' scores, and the releases that they leave out."""
    from fedkd.app.audit.client_audit import ClientAudit  # noqa: PLC0415
    from fedkd.app.audit.topics import attack_word_counts  # noqa: PLC0415
    from fedkd.app.audit.trials import holdout_trials  # noqa: PLC0415

    scenario = plan.scenario
    trials = holdout_trials(plan.private)
    if isinstance(scenario, TopicScenario):
        scores = attack_word_counts(trials, scenario.topics, plan.policy.min_document_frequency)
        return scores, ["the topic model's outputs, apart from the word counts that they reveal"]
    config = plan.seeds[0].config
    transfer = plan.job.public[config.seed].transfer
    parse_teacher(config.teacher, "teacher").check_inputs(transfer, "teacher.model")
    methods = parse_methods(scenario.method)
    audit = ClientAudit(
        config,
        plan.policy,
        Template.of(transfer) if config.sampling else transfer,
        predicts=plan.uses_teacher,
        forges=True,
        follow_ups=[
            query
            for method in methods
            for query in method.requirements.follow_ups
            if "embeddings" in plan.schedule.allow_entries
        ],
    )
    return audit.attack(trials, plan.state), audit.gaps
