"""The gate refuses whatever is undeclared or uncovered, before it is sent or charged."""

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord

from clients.client import load_client
from clients.gate import get_gate
from fedkd.errors import PolicyError, ReleaseError
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.protocol.messages import metrics_content
from fedkd.federation.protocol.release import Release
from fedkd.federation.releases import ARRAY_RELEASES
from fedkd.federation.releases.replies import CodistillationMetrics, Evaluation
from fedkd.federation.releases.steps import Outputs, Scalars, TeacherProbabilities
from fedkd.federation.step import Step
from tests.errors import raises

MECHANISMS = {
    "none": {},
    "hard-labels": {},
    "dp-sgd": {"noise_multiplier": 2},
    "pate": {"noise_scale": 5, "num_teachers": 2},
    "gaussian": {"noise_multiplier": 2},
}
ALLOWED = {  # written by hand, so that a change to a declaration shows up here
    "probabilities": "none hard-labels dp-sgd pate",
    "odds": "none",
    "prior": "none",
    "bias": "none hard-labels dp-sgd",
    "subclasses": "none dp-sgd",
    "embeddings": "none dp-sgd",
    "masked": "",  # unless the mechanism was applied before masking
}


def step(release) -> Step:
    return Step("any", 0, print, release)


def example(name: str, num_classes: int) -> tuple[Step, Release]:
    probs = np.full((4, num_classes), 1 / num_classes, np.float32)
    kind, arrays = {
        "probabilities": (name, {"probs": probs}),
        "odds": ("probabilities", {"probs": probs, "log_odds": probs[:, 0]}),
        "prior": ("probabilities", {"probs": probs, "class_prior": probs[0]}),
        "bias": (name, {"bias": probs[0]}),
        "subclasses": (name, {"subclasses": probs[..., None]}),
        "embeddings": (name, {"embeddings": probs, "probs": probs}),
        "masked": (name, {"masked": probs.astype(np.uint32)}),
    }[name]
    return step(Outputs(ARRAY_RELEASES[kind](), range(4))), Release(kind, arrays, "t", "l", (0, 4))


def open_gate(run_dir, mechanism):
    settings = {"name": mechanism, **MECHANISMS[mechanism]}
    write_policy(run_dir.client(0), PrivacyPolicy(mechanism=settings))
    gate = get_gate(load_client(run_dir.client(0)))
    return gate, len(gate.client.config.class_names)


@pytest.mark.parametrize("mechanism", MECHANISMS)
@pytest.mark.usefixtures("hard_labels")
def test_release_passes_only_under_the_mechanisms_that_it_lists(run_dir, mechanism):
    gate, num_classes = open_gate(run_dir, mechanism)
    for name, allowed in ALLOWED.items():
        request, release = example(name, num_classes)
        if mechanism in allowed.split():
            gate.apply_mechanism(release)
        else:
            with raises(PolicyError, code="unprotected", value=mechanism):
                gate.release_reply(request, release, {})
    assert not gate.budget.ledger.hashes


@pytest.mark.parametrize("mechanism", ["none", "dp-sgd", "pate"])
def test_undeclared_kinds_arrays_and_fields_are_refused(run_dir, mechanism):
    gate, num_classes = open_gate(run_dir, mechanism)
    probs = example("probabilities", num_classes)[1].arrays["probs"]
    predict = step(TeacherProbabilities(range(4)))
    smuggled = metrics_content({"bytes": 1})
    smuggled["metrics"] = ArrayRecord({"weights": Array(probs)})
    for request, reply in (
        (predict, Release("gradients", {"probs": probs}, "t", "l", (0, 4))),
        (predict, Release("class_sums", {"sums": probs}, "t", "l", (0, 4))),
        (
            predict,
            Release("probabilities", {"probs": probs, "x": probs}, "t", "l", (0, 4)),
        ),
        (predict, Release("probabilities", {"probs": probs}, "t", "l", (0, 1))),
        (predict, metrics_content({"num_samples": 1})),
        ("describe", example("probabilities", num_classes)[1]),
        ("send", metrics_content({"bytes": 1, "loss": 0.5})),
        ("send", smuggled),
    ):
        with raises(ReleaseError, code="undeclared"):
            gate.release_reply(request, reply, {})
    assert not gate.budget.ledger.hashes


def test_private_metrics_are_refused_under_dp(run_dir):
    gate, _ = open_gate(run_dir, "dp-sgd")
    with raises(ReleaseError, code="undeclared"):
        gate.release_reply(
            step(Scalars(CodistillationMetrics)),
            metrics_content({"num_samples": 1, "epochs": 3}),
            {},
        )
    with raises(PolicyError, code="unprotected"):
        gate.release_reply(step(Scalars(Evaluation)), metrics_content({"accuracy": 1}), {})
