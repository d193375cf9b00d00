"""What distillation from embeddings adds to plain distillation, term by term."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from fedkd._utils.seeds import derive_seed
from fedkd.methods import parse_methods
from fedkd.methods.feature_distillation import (
    CRD,
    RKD,
    VID,
    EmbeddingDistillation,
    FitNet,
    standardize,
)
from fedkd.methods.feature_losses import (
    TEMPERATURE,
    CRDLoss,
    HintLoss,
    MeanOverTeachers,
    RKDLoss,
    VIDLoss,
    pairwise_distances,
    triplet_angles,
)
from fedkd.methods.kd import KD
from fedkd.models.determinism import fork_rng
from fedkd.models.mlp.config import MLP
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import LabelsConfig, MethodSpec
from fedkd.training.feature_hooks import FeatureDistillationWrapper
from fedkd.training.trainer import fit
from fedkd.transport.ground_cost import build_label_space
from server.classification.distill import StudentTrainer

ROWS, WIDTH, WIDE = 12, 4, 6
SPACE = build_label_space(LabelsConfig(), ("no", "yes"))
KINDS = [EmbeddingDistillation, FitNet, VID, RKD, CRD]


def normal(*shape: int, seed: int = 0) -> torch.Tensor:
    draw = torch.Generator().manual_seed(seed)
    return torch.randn(*shape, generator=draw, dtype=torch.float64)


def terms(teacher: torch.Tensor):
    torch.manual_seed(0)
    return [
        HintLoss(WIDTH, teacher).double(),
        VIDLoss(WIDTH, teacher).double(),
        RKDLoss(teacher, 25.0, 50.0).double(),
        CRDLoss(WIDTH, teacher).double(),
    ]


@pytest.mark.parametrize("number", range(4))
def test_gradients_are_those_of_finite_differences(number):
    term = terms(normal(ROWS, WIDE))[number]
    rows, hidden = torch.arange(0, 10, 2), normal(5, WIDTH, seed=1).requires_grad_()
    assert torch.autograd.gradcheck(lambda h: term(h, rows), hidden, atol=1e-6)


@pytest.mark.parametrize("number", range(4))
def test_rows_that_a_teacher_did_not_deliver_count_for_nothing(number):
    teacher = normal(ROWS, WIDE)
    teacher[[2, 5]] = torch.nan
    term, hidden = terms(teacher)[number], normal(6, WIDTH, seed=1)
    rows, kept = torch.tensor([0, 2, 4, 5, 7, 9]), torch.tensor([0, 2, 4, 5])
    whole, known = term(hidden, rows), term(hidden[kept], rows[kept])
    there = torch.tensor([0, 2, 4, 5])
    assert torch.isfinite(whole)
    assert whole.item() == pytest.approx(term(hidden[there], rows[there]).item())
    alone = term(hidden[:0], rows[:0])
    assert alone.item() == 0 and torch.isfinite(known)


def test_regression_has_no_error_where_embeddings_are_linear_in_the_students():
    hidden, turn = normal(ROWS, WIDTH), normal(WIDE, WIDTH, seed=3)
    term = HintLoss(WIDTH, hidden @ turn.T + 1).double()
    with torch.no_grad():
        term.projection.weight.copy_(turn)
        term.projection.bias.fill_(1)
    assert term(hidden, torch.arange(ROWS)).item() < 1e-20


def test_best_variance_of_a_channel_is_its_mean_squared_error():
    term = VIDLoss(WIDTH, normal(ROWS, WIDE)).double()
    hidden, rows = normal(ROWS, WIDTH, seed=1), torch.arange(ROWS)
    assert torch.nn.functional.softplus(term.raw_variance)[0].item() == pytest.approx(5, abs=1e-4)
    error = (term.projection(hidden) - term.teacher).square().mean(dim=0).detach()
    with torch.no_grad():
        term.raw_variance.copy_(torch.expm1(error - 1e-5).log())
    loss = term(hidden, rows)
    assert loss.item() == pytest.approx(((1 + error.log()) / 2).mean().item())
    (slope,) = torch.autograd.grad(loss, term.raw_variance)
    assert abs(slope).max().item() < 1e-12


def test_relations_see_neither_position_nor_scale_nor_rotation():
    teacher = normal(ROWS, WIDTH)
    turn = torch.linalg.qr(normal(WIDTH, WIDTH, seed=4))[0]
    term, rows = RKDLoss(teacher, 25.0, 50.0).double(), torch.arange(ROWS)
    assert term(3 * teacher @ turn + 2, rows).item() < 1e-20
    assert term(normal(ROWS, WIDTH, seed=1), rows).item() > 0.1


def test_distances_and_angles_equal_their_definitions():
    points = normal(5, 3)
    far, cosine = pairwise_distances(points), triplet_angles(points)
    plain = torch.cdist(points, points)
    torch.testing.assert_close(far, plain / plain[plain > 0].mean())
    first, second = points[0] - points[2], points[4] - points[2]
    wanted = first @ second / (first.norm() * second.norm())
    torch.testing.assert_close(cosine[2, 0, 4], wanted)
    same = torch.zeros(3, 2, dtype=torch.float64, requires_grad=True)
    (slope,) = torch.autograd.grad(
        pairwise_distances(same).sum() + triplet_angles(same).sum(), same
    )
    assert torch.isfinite(slope).all()


def test_contrast_equals_the_papers_estimate_row_by_row():
    """Written out row by row: −log h of the pair, −log(1 − h) of all others."""
    teacher, hidden = normal(ROWS, WIDE), normal(4, WIDTH, seed=1)
    term, rows = CRDLoss(WIDTH, teacher).double(), torch.tensor([1, 4, 6, 7])
    unit = torch.nn.functional.normalize
    s = unit(term.student_projection(hidden), dim=1)
    t = unit(term.teacher_projection(teacher), dim=1)

    def share(score, negatives):
        odds = (score / TEMPERATURE).exp()
        return odds / (odds + negatives / ROWS)

    total = 0.0
    for i, row in enumerate(rows.tolist()):
        m = ROWS - 1
        total -= share(s[i] @ t[row], m).log()
        total -= sum((1 - share(s[i] @ t[j], m)).log() for j in range(ROWS) if j != row)
        m = len(rows) - 1
        total -= share(s[i] @ t[row], m).log()
        total -= sum((1 - share(s[j] @ t[row], m)).log() for j in range(4) if j != i)
    assert term(hidden, rows).item() == pytest.approx((total / 4).item(), rel=1e-9)


def test_teachers_count_alike_whatever_the_scale_of_their_embeddings():
    first, second = normal(ROWS, WIDE), normal(ROWS, 3, seed=2)
    parts = [HintLoss(WIDTH, first).double(), HintLoss(WIDTH, second).double()]
    hidden, rows = normal(ROWS, WIDTH, seed=1), torch.arange(ROWS)
    wanted = 0.5 * (parts[0](hidden, rows) + parts[1](hidden, rows))
    assert MeanOverTeachers(parts, 1.0)(hidden, rows).item() == pytest.approx(wanted.item())
    values = 40 * first.numpy() + 7
    values[3] = np.nan
    known = standardize(values)
    there = torch.arange(ROWS) != 3
    assert known[3].isnan().all()
    assert known[there].mean(dim=0).abs().max() < 1e-6
    assert known[there].square().mean().item() == pytest.approx(1, abs=1e-6)


@pytest.fixture
def trainer(make_intake, tmp_path):
    """Return what trains students of a method on answers to all that it asks."""

    def make(method) -> tuple[StudentTrainer, TeacherPredictions]:
        draw = np.random.default_rng(0)
        texts = [" ".join(map(str, row)) for row in draw.normal(size=(60, 5)).round(3)]
        intake = make_intake(draw.dirichlet(np.ones(2), (2, 60)))
        for question in method.follow_up_queries(intake, SPACE):
            for number, client in enumerate(intake.clients):
                values = draw.normal(size=(60, WIDE + number)).astype(np.float32)
                np.save(intake.folder / client / f"{question.name}.npy", values)
        model = MLP(hidden_sizes=(8,), epochs=3, patience=3)
        folder = RunDirectory(tmp_path)
        return StudentTrainer(folder, model, ("no", "yes"), 0, texts, texts), intake

    return make


def weights(student) -> dict[str, torch.Tensor]:
    return {name: value.clone() for name, value in student.module.state_dict().items()}


def distilled(
    trainer: StudentTrainer, intake: TeacherPredictions, method
) -> dict[str, torch.Tensor]:
    targets = method.build_targets(intake, SPACE)
    student, _ = trainer.train_student(method, targets, intake, SPACE)
    return weights(student)


@pytest.mark.parametrize("kind", KINDS)
def test_hint_share_zero_is_plain_distillation_and_only_zero(trainer, kind):
    plain = distilled(*trainer(KD(temperature=4)), KD(temperature=4))
    hinted = distilled(*trainer(kind()), kind())
    assert set(plain) == set(hinted)
    assert max(float(abs(plain[name] - hinted[name]).max()) for name in plain) > 1e-3
    without = kind(feature_weight=0)
    if not without.pretrain_auxiliary:  # a stage of zeros is one of the optimizer's decay alone
        same = distilled(*trainer(without), without)
        assert max(float(abs(plain[name] - same[name]).max()) for name in plain) < 1e-6


def test_fitnet_trains_on_hints_first_and_then_without_them(trainer):
    method = FitNet()
    one, intake = trainer(method)
    student, targets = one.build_student(), method.build_targets(intake, SPACE)
    inputs = student.featurize(one.transfer)
    with fork_rng(derive_seed(one.student_seed, "", 0, "beside")):
        tapped = FeatureDistillationWrapper(
            student, method.auxiliary_module(intake, SPACE, student)
        )
    fit(tapped, inputs, tapped.auxiliary_loss, one.model, seed=one.student_seed)
    loss = lambda logits, rows: method.loss(logits, targets, rows)  # noqa: E731
    fit(student, inputs, loss, one.model, seed=one.student_seed)
    expected = distilled(one, intake, method)
    assert all(torch.equal(value, expected[name]) for name, value in weights(student).items())


def test_feature_tap_returns_logits_and_the_last_layers_input(trainer):
    one, _ = trainer(KD(temperature=4))
    student = one.build_student()
    tapped, rows = FeatureDistillationWrapper(student, MeanOverTeachers([], 1.0)), torch.arange(7)
    outputs = tapped.logits(student.featurize(one.transfer), rows)
    assert outputs.shape == (7, 2 + 8)
    torch.testing.assert_close(student.module.out(outputs[:, 2:]), outputs[:, :2])
    assert tapped.auxiliary_loss(outputs, rows).item() == 0


def test_embedding_methods_are_found_by_name_and_need_embeddings():
    names = ["embedding-distillation", "fitnet", "vid", "rkd", "crd"]
    methods = parse_methods([MethodSpec(name=name) for name in names])
    assert [m.name for m in methods] == names
    assert all(m.release_kinds == ("probabilities", "embeddings") for m in methods)
