"""Laws of LELP's targets and losses, and of plain distillation beside it."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from fedkd.errors import ScenarioError
from fedkd.methods import parse_methods
from fedkd.methods.kd import KD
from fedkd.methods.lelp import LELP
from fedkd.models.subclass_head import OutputLayout
from fedkd.scenario.config import LabelsConfig, MethodSpec
from fedkd.transport.ground_cost import build_label_space

from .follow_ups import answer_follow_ups

ROWS, LABELS, WIDTH = 60, 2, 16


@pytest.fixture
def space():
    return build_label_space(LabelsConfig(), ("no", "yes"))


@pytest.fixture
def answered(make_intake, space):
    """An intake in which every client has answered the questions of a method."""

    def answer(method: LELP, teachers: int = 2, lost: dict[int, slice] | None = None):
        draw = np.random.default_rng(0)
        intake = make_intake(draw.dirichlet(np.ones(LABELS), (teachers, ROWS)))
        questions = method.follow_up_queries(intake, space)
        answer_follow_ups(intake, questions, draw, width=WIDTH, lost=lost)
        return intake

    return answer


def outputs(count: int, seed: int = 1) -> torch.Tensor:
    draw = torch.Generator().manual_seed(seed)
    return torch.randn(ROWS, count, generator=draw, dtype=torch.float64).requires_grad_()


def gradient(loss: torch.Tensor, logits: torch.Tensor) -> torch.Tensor:
    (found,) = torch.autograd.grad(loss, logits)
    return found


@pytest.mark.parametrize("objective", ["joint", "decoupled"])
@pytest.mark.parametrize("temperature", [1.0, 4.0])
def test_one_subclass_is_plain_distillation(answered, space, objective, temperature):
    method = LELP(num_subclasses=1, objective=objective, temperature=temperature)
    intake, logits, rows = answered(method, 1), outputs(LABELS), torch.arange(ROWS)
    plain = KD(temperature=temperature)
    ours = method.loss(logits, method.build_targets(intake, space), rows)
    theirs = plain.loss(logits, plain.build_targets(intake, space), rows)
    assert abs(ours - theirs).item() < 1e-7
    assert float((gradient(ours, logits) - gradient(theirs, logits)).abs().max()) < 1e-7


def test_at_temperature_one_the_joint_loss_is_the_decoupled_one(answered, space):
    joint = LELP(objective="joint", temperature=1)
    apart = LELP(objective="decoupled", temperature=1, balanced=False)
    intake, logits, rows = answered(joint, 1), outputs(LABELS * 5), torch.arange(ROWS)
    first = joint.loss(logits, joint.build_targets(intake, space), rows)
    second = apart.loss(logits, apart.build_targets(intake, space), rows)
    assert abs(first - second).item() < 1e-6


def test_subclasses_keep_the_label_probabilities(answered, space):
    method = LELP(objective="joint")
    targets = method.build_targets(answered(method, 1), space)
    found = targets.subclasses.sum(dim=(1, 3))
    assert torch.allclose(found, targets.soft_probs, atol=1e-6)


def test_decoupled_loss_equals_its_definition_head_by_head(answered, space):
    """Written out once more, head by head; ``fine`` is soft · r / heads."""
    method = LELP(temperature=3, subclass_weight=0.7, balanced=False)
    intake, rows = answered(method, 3), torch.arange(ROWS)
    targets = method.build_targets(intake, space)
    logits = outputs(3 * LABELS * 5)
    heads = logits.reshape(ROWS, 3, LABELS, 5)
    soft, fine = targets.soft_probs.double(), targets.subclasses.double()
    label = torch.stack([heads[:, k].logsumexp(dim=2) for k in range(3)]).mean(dim=0)
    expected = -9 * (soft * F.log_softmax(label / 3, dim=1)).sum(dim=1)
    for k in range(3):
        inside = -(fine[:, k] * F.log_softmax(heads[:, k], dim=2)).sum(dim=2)
        expected = expected + 0.7 * inside.sum(dim=1)
    found = method.loss(logits, targets, rows)
    assert abs(found - expected.mean()).item() < 1e-6
    assert torch.allclose(targets.layout.class_logits(logits), label)


def test_labels_with_a_head_of_their_own_learn_as_in_plain_distillation(answered, space):
    """So a student without a hidden layer, where heads share nothing, is that of `kd`."""
    method, plain = LELP(label_head="separate"), KD(temperature=4)
    intake, rows, logits = answered(method, 3), torch.arange(ROWS), outputs(LABELS * 16)
    targets = method.build_targets(intake, space)
    found = gradient(method.loss(logits, targets, rows), logits)
    labels = targets.layout.class_logits(logits).detach().requires_grad_()
    expected = gradient(plain.loss(labels, plain.build_targets(intake, space), rows), labels)
    torch.testing.assert_close(found[:, :LABELS], expected, atol=1e-8, rtol=0)
    inside = targets.layout.subclass_logits(logits).softmax(dim=3)
    masses = targets.subclasses.sum(dim=3, keepdim=True)
    torch.testing.assert_close(
        found[:, LABELS:],
        (targets.weight * (masses * inside - targets.subclasses) / ROWS).flatten(1),
        atol=1e-8,
        rtol=0,
    )


def test_a_student_of_one_head_answers_with_the_sum_of_subclass_probabilities():
    logits = outputs(LABELS * 5)
    layout = OutputLayout(1, 5)
    fine = torch.softmax(logits, dim=1).reshape(ROWS, LABELS, 5).sum(dim=2)
    assert torch.allclose(torch.softmax(layout.class_logits(logits), dim=1), fine)


@pytest.mark.parametrize(
    "keys",
    [
        {"objective": "joint", "beta": 1.0},
        {"objective": "decoupled"},
        {"objective": "joint", "splitter": "learned"},
        {"objective": "joint", "split_at": "server"},
    ],
    ids=str,
)
def test_a_student_that_learned_its_targets_answers_with_the_consensus(answered, space, keys):
    """At the logits of least loss; a softmax at τ = 1 of joint ones would be .1 away."""
    method = LELP(temperature=4, **keys)
    targets = method.build_targets(answered(method, 1), space)
    best = 4 * targets.subclasses.double().log().flatten(1)
    if method.objective == "decoupled":
        inside = (targets.subclasses / targets.soft_probs[:, None, :, None]).double().log()
        best = (inside + targets.probs.double().log()[:, None, :, None]).flatten(1)
    logits, rows = best.requires_grad_(), torch.arange(ROWS)
    assert float(gradient(method.loss(logits, targets, rows), logits).abs().max()) < 1e-7
    answer = torch.softmax(targets.layout.class_logits(logits), dim=1)
    assert torch.allclose(answer, targets.probs.double(), atol=1e-5)


@pytest.mark.parametrize("temperature", [1.0, 4.0])
def test_learned_subclasses_give_the_loss_of_subclass_distillation(make_intake, space, temperature):
    """τ² KL(softmax(z/τ) ‖ softmax(f/τ)) for a teacher's logits z (Müller et al. 2020)."""
    method = LELP(splitter="learned", objective="joint", temperature=temperature, beta=2.0)
    teacher = 3 * torch.randn(ROWS, LABELS, 5, generator=torch.Generator().manual_seed(2)).double()
    fine = torch.softmax(teacher.flatten(1), dim=1).reshape(teacher.shape)
    intake = make_intake(fine.sum(dim=2).numpy()[None])
    (question,) = method.follow_up_queries(intake, space)
    sent = torch.softmax(teacher / 2.0, dim=2).numpy()
    np.save(intake.folder / intake.clients[0] / f"{question.name}.npy", sent)
    student, rows = outputs(LABELS * 5), torch.arange(ROWS)
    expected = F.cross_entropy(
        student / temperature, torch.softmax(teacher.flatten(1) / temperature, dim=1)
    )
    found = method.loss(student, method.build_targets(intake, space), rows)
    assert found.item() == pytest.approx(temperature**2 * expected.item(), rel=1e-6)


def test_uniform_subclasses_leave_the_optimum_of_plain_distillation(answered, space):
    method = LELP(objective="joint", beta=1e9, temperature=1)
    intake, rows = answered(method, 1), torch.arange(ROWS)
    (question,) = method.follow_up_queries(intake, space)
    flat = np.full((ROWS, LABELS, 5), 0.2, np.float32)
    np.save(intake.folder / intake.clients[0] / f"{question.name}.npy", flat)
    targets = method.build_targets(intake, space)
    best = (targets.probs.double().log()[:, :, None] + torch.zeros(5)).reshape(ROWS, -1)
    logits = best.clone().requires_grad_()
    assert float(gradient(method.loss(logits, targets, rows), logits).abs().max()) < 1e-7
    answer = torch.softmax(targets.layout.class_logits(best), dim=1)
    assert torch.allclose(answer, targets.probs.double(), atol=1e-6)


@pytest.mark.parametrize("split_at", ["client", "server"])
def test_targets_have_one_head_per_teacher_and_tolerate_missing_samples(answered, space, split_at):
    method = LELP(split_at=split_at)
    lost = {1: slice(0, 7)}
    for intake in (answered(method, 3), answered(method, 3, lost)):
        targets = method.build_targets(intake, space)
        fine, soft = targets.subclasses, targets.soft_probs
        assert fine.shape == (ROWS, 3, LABELS, 5)
        assert targets.layout == OutputLayout(3, 5)
        assert torch.allclose(fine.sum(dim=(1, 3)), soft, atol=1e-5)
        loss = method.loss(outputs(3 * LABELS * 5), targets, torch.arange(ROWS))
        assert torch.isfinite(loss)


def test_class_targets_average_logits_or_probabilities(make_intake, space):
    intake = make_intake(np.random.default_rng(0).dirichlet(np.ones(LABELS), (3, ROWS)))
    found = [
        KD(class_targets=kind, temperature=1).build_targets(intake, space).probs
        for kind in ("logits", "mean")
    ]
    for probs in found:
        assert torch.allclose(probs.sum(dim=1), torch.ones(ROWS), atol=1e-6)
    assert not torch.allclose(found[0], found[1], atol=1e-3)


def test_temperature_is_left_to_held_out_rows_unless_given():
    assert [m.temperature for m in KD().tuning_candidates] == [1, 2, 4, 8]
    fixed = KD(temperature=3)
    assert fixed.tuning_candidates == (fixed,)
    assert (KD().key, fixed.key) == ("kd", "kd/3")


def test_subclasses_never_teach_more_than_the_labels_do(make_intake, space):
    """λ is 1 for sure teachers and falls with their confidence; a share may be tuned as well."""
    draw, found = np.random.default_rng(0), []
    inside = np.eye(5, dtype=np.float32)[draw.integers(5, size=(ROWS, 2))]
    for gap in (0.0, 0.3, 1.0, 40.0):
        logits = gap * np.sign(draw.normal(size=ROWS))
        probs = np.stack([1 / (1 + np.exp(logits)), 1 / (1 + np.exp(-logits))], axis=1)
        intake, method = make_intake(probs[None]), LELP()
        (question,) = method.follow_up_queries(intake, space)
        np.save(intake.folder / intake.clients[0] / f"{question.name}.npy", inside)
        found.append(method.build_targets(intake, space).weight)
        half = LELP(subclass_weight=0.5, balanced=False).build_targets(intake, space)
        assert half.weight == 0.5
    assert found[0] == pytest.approx(0, abs=1e-6) and found[3] == 1
    assert found[0] < found[1] < found[2] < 1
    # Small gaps: labels teach gap²/8 whatever τ is; five equal subclasses teach about log 5.
    assert found[1] == pytest.approx(0.3**2 / 8 / np.log(5), rel=0.1)
    tuned = LELP(subclass_weight="tuned", label_head="none")
    assert [m.subclass_weight for m in tuned.tuning_candidates] == [1, 0.3, 0.1, 0]
    assert [m.label_head for m in LELP().tuning_candidates] == ["none", "separate"]
    assert tuned.key == "lelp/client/decoupled/tuned/label-head-none"
    joint = LELP(objective="joint")
    assert joint.tuning_candidates == (joint,)


@pytest.mark.parametrize(
    ("keys", "told"),
    [
        ({"beta": 0}, "greater than 0"),
        ({"temperature": -1}, "greater than 0"),
        ({"num_subclasses": 0}, "num_subclasses"),
        ({"splitter": "oracle", "split_at": "server"}, "split_at"),
        ({"objective": "joint", "label_head": "separate"}, "label_head"),
        ({"splitter": "learned", "split_at": "server"}, "split_at"),
        ({"normalize_weights": False}, "normalize_weights"),
    ],
)
def test_impossible_lelp_settings_are_refused(keys, told):
    with pytest.raises(ScenarioError, match=told):
        parse_methods([MethodSpec(name="lelp", **keys)])


def test_the_reference_splitter_needs_fine_labels(make_intake, space):
    method = LELP(splitter="oracle")
    probs = np.eye(2)[np.arange(ROWS) % 2][None] * 0.8 + 0.1
    intake = make_intake(probs)
    assert method.follow_up_queries(intake, space) == () and method.release_kinds == (
        "probabilities",
    )
    with pytest.raises(ScenarioError, match="fine labels"):
        method.build_targets(intake, space)
    from dataclasses import replace

    known = replace(intake, fine_labels=np.arange(ROWS) % 6)
    fine = method.build_targets(known, space).subclasses[:, 0]
    assert fine.shape == (ROWS, 2, 3)
    own = fine[torch.arange(ROWS), torch.arange(ROWS) % 2]
    assert torch.equal((own > 0).sum(dim=1), torch.ones(ROWS, dtype=torch.int64))
