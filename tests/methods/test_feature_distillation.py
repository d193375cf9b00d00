"""Feature distillation losses and methods: FitNet, VID, RKD and CRD."""

import numpy as np
import pytest
import torch

from fedkd._utils import plugins
from fedkd._utils.seeds import derive_seed
from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import build_label_space
from fedkd.data.types import to_inputs
from fedkd.federation.protocol.prediction_reader import TeacherPredictions
from fedkd.methods import parse_methods
from fedkd.methods.base import follow_up_queries
from fedkd.methods.feature_distillation import (
    EmbeddingDistillation,
    HintLoss,
    MeanOverTeachers,
    standardize,
)
from fedkd.methods.kd import KD
from fedkd.methods.spec import MethodSpec
from fedkd.models.determinism import fork_rng
from fedkd.models.tabular.mlp import MLP
from fedkd.models.training.feature_hooks import FeatureDistillationWrapper
from fedkd.models.training.trainer import fit
from fedkd.pipeline.fitting import StudentSetup, fit_student
from fedkd.pipeline.student import student_seed
from tests.methods.extra import PLUGIN, extra

NUM_SAMPLES, STUDENT_DIM, TEACHER_DIM = 12, 4, 6
SPACE = build_label_space(LabelsConfig(), ("no", "yes"))
KINDS = [EmbeddingDistillation, extra.FitNet, extra.VID, extra.RKD, extra.CRD]


def normal(*shape: int, seed: int = 0) -> torch.Tensor:
    rng = torch.Generator().manual_seed(seed)
    return torch.randn(*shape, generator=rng, dtype=torch.float64)


def feature_losses(teacher: torch.Tensor):
    torch.manual_seed(0)
    return [
        HintLoss(STUDENT_DIM, teacher).double(),
        extra.VIDLoss(STUDENT_DIM, teacher).double(),
        extra.RKDLoss(teacher, 25.0, 50.0).double(),
        extra.CRDLoss(STUDENT_DIM, teacher).double(),
    ]


@pytest.mark.parametrize("index", range(4))
def test_feature_loss_gradients_match_finite_differences(index):
    criterion = feature_losses(normal(NUM_SAMPLES, TEACHER_DIM))[index]
    indices, hidden = torch.arange(0, 10, 2), normal(5, STUDENT_DIM, seed=1).requires_grad_()
    assert torch.autograd.gradcheck(lambda h: criterion(h, indices), hidden, atol=1e-6)


@pytest.mark.parametrize("index", range(4))
def test_feature_losses_ignore_missing_embeddings(index):
    teacher = normal(NUM_SAMPLES, TEACHER_DIM)
    teacher[[2, 5]] = torch.nan
    criterion, hidden = feature_losses(teacher)[index], normal(6, STUDENT_DIM, seed=1)
    indices, kept = torch.tensor([0, 2, 4, 5, 7, 9]), torch.tensor([0, 2, 4, 5])
    loss = criterion(hidden, indices)
    assert torch.isfinite(loss)
    assert loss.item() == pytest.approx(criterion(hidden[kept], indices[kept]).item())
    assert criterion(hidden[:0], indices[:0]).item() == 0


def test_hint_loss_is_zero_for_affinely_related_embeddings():
    hidden, transform = normal(NUM_SAMPLES, STUDENT_DIM), normal(TEACHER_DIM, STUDENT_DIM, seed=3)
    criterion = HintLoss(STUDENT_DIM, hidden @ transform.T + 1).double()
    with torch.no_grad():
        criterion.projection.weight.copy_(transform)
        criterion.projection.bias.fill_(1)
    assert criterion(hidden, torch.arange(NUM_SAMPLES)).item() < 1e-20


def test_optimal_vid_variance_is_mean_squared_error():
    criterion = extra.VIDLoss(STUDENT_DIM, normal(NUM_SAMPLES, TEACHER_DIM)).double()
    hidden, indices = normal(NUM_SAMPLES, STUDENT_DIM, seed=1), torch.arange(NUM_SAMPLES)
    assert torch.nn.functional.softplus(criterion.raw_variance)[0].item() == pytest.approx(
        5, abs=1e-4
    )
    error = (criterion.projection(hidden) - criterion.teacher).square().mean(dim=0).detach()
    with torch.no_grad():
        criterion.raw_variance.copy_(torch.expm1(error - 1e-5).log())
    loss = criterion(hidden, indices)
    assert loss.item() == pytest.approx(((1 + error.log()) / 2).mean().item())
    (grad,) = torch.autograd.grad(loss, criterion.raw_variance)
    assert abs(grad).max().item() < 1e-12


def test_rkd_loss_is_invariant_to_translation_scale_and_rotation():
    teacher = normal(NUM_SAMPLES, STUDENT_DIM)
    transform = torch.linalg.qr(normal(STUDENT_DIM, STUDENT_DIM, seed=4))[0]
    criterion, indices = extra.RKDLoss(teacher, 25.0, 50.0).double(), torch.arange(NUM_SAMPLES)
    assert criterion(3 * teacher @ transform + 2, indices).item() < 1e-20
    assert criterion(normal(NUM_SAMPLES, STUDENT_DIM, seed=1), indices).item() > 0.1


def test_rkd_distances_and_angles_equal_their_definitions():
    points = normal(5, 3)
    distances, cosine = extra.pairwise_distances(points), extra.triplet_angles(points)
    plain = torch.cdist(points, points)
    torch.testing.assert_close(distances, plain / plain[plain > 0].mean())
    first, second = points[0] - points[2], points[4] - points[2]
    expected = first @ second / (first.norm() * second.norm())
    torch.testing.assert_close(cosine[2, 0, 4], expected)
    same = torch.zeros(3, 2, dtype=torch.float64, requires_grad=True)
    (grad,) = torch.autograd.grad(
        extra.pairwise_distances(same).sum() + extra.triplet_angles(same).sum(), same
    )
    assert torch.isfinite(grad).all()


def test_crd_loss_matches_per_sample_reference():
    """The NCE loss is −log h for the positive pair plus −log(1 − h) for each negative."""
    teacher, hidden = normal(NUM_SAMPLES, TEACHER_DIM), normal(4, STUDENT_DIM, seed=1)
    criterion, indices = extra.CRDLoss(STUDENT_DIM, teacher).double(), torch.tensor([1, 4, 6, 7])
    unit = torch.nn.functional.normalize
    s = unit(criterion.student_projection(hidden), dim=1)
    t = unit(criterion.teacher_projection(teacher), dim=1)

    def critic(score, negatives):
        odds = (score / extra.TEMPERATURE).exp()
        return odds / (odds + negatives / NUM_SAMPLES)

    total = 0.0
    for i, row in enumerate(indices.tolist()):
        m = NUM_SAMPLES - 1
        total -= critic(s[i] @ t[row], m).log()
        total -= sum((1 - critic(s[i] @ t[j], m)).log() for j in range(NUM_SAMPLES) if j != row)
        m = len(indices) - 1
        total -= critic(s[i] @ t[row], m).log()
        total -= sum((1 - critic(s[j] @ t[row], m)).log() for j in range(4) if j != i)
    assert criterion(hidden, indices).item() == pytest.approx((total / 4).item(), rel=1e-9)


def test_teacher_losses_are_averaged_and_embeddings_standardized():
    first, second = normal(NUM_SAMPLES, TEACHER_DIM), normal(NUM_SAMPLES, 3, seed=2)
    parts = [HintLoss(STUDENT_DIM, first).double(), HintLoss(STUDENT_DIM, second).double()]
    hidden, indices = normal(NUM_SAMPLES, STUDENT_DIM, seed=1), torch.arange(NUM_SAMPLES)
    expected = 0.5 * (parts[0](hidden, indices) + parts[1](hidden, indices))
    assert MeanOverTeachers(parts, 1.0)(hidden, indices).item() == pytest.approx(expected.item())
    values = 40 * first.numpy() + 7
    values[3] = np.nan
    standardized = standardize(values)
    present = torch.arange(NUM_SAMPLES) != 3
    assert standardized[3].isnan().all()
    assert standardized[present].mean(dim=0).abs().max() < 1e-6
    assert standardized[present].square().mean().item() == pytest.approx(1, abs=1e-6)


@pytest.fixture
def trainer(make_predictions):
    """Return a factory for a student setup and teacher predictions with random embeddings."""

    def make(method) -> tuple[StudentSetup, TeacherPredictions]:
        rng = np.random.default_rng(0)
        rows = to_inputs(rng.normal(size=(60, 5)))
        predictions = make_predictions(rng.dirichlet(np.ones(2), (2, 60)))
        for query in follow_up_queries(method, predictions, SPACE):
            for index, client in enumerate(predictions.clients):
                values = rng.normal(size=(60, TEACHER_DIM + index)).astype(np.float32)
                np.save(predictions.folder / client / f"{query.name}.npy", values)
        model = MLP(hidden_sizes=(8,), epochs=3, patience=3)
        return StudentSetup(model, 2, rows, student_seed(0)), predictions

    return make


def weights(student) -> dict[str, torch.Tensor]:
    return {name: value.clone() for name, value in student.module.named_parameters()}


def distilled(
    trainer: StudentSetup, predictions: TeacherPredictions, method
) -> dict[str, torch.Tensor]:
    targets = method.build_targets(predictions, SPACE)
    student, _ = fit_student(method, targets, predictions, SPACE, trainer)
    return weights(student)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_feature_methods_equal_vanilla_kd_only_at_zero_feature_weight(trainer, kind):
    plain = distilled(*trainer(KD(temperature=4)), KD(temperature=4))
    hinted = distilled(*trainer(kind()), kind())
    assert set(plain) == set(hinted)
    assert max(abs(plain[name] - hinted[name]).max().item() for name in plain) > 1e-3
    without = kind(feature_weight=0)
    if not without.pretrain_auxiliary:  # pretraining applies weight decay even at zero loss
        same = distilled(*trainer(without), without)
        assert max(abs(plain[name] - same[name]).max().item() for name in plain) < 1e-6


def test_fitnet_trains_on_hints_first_and_then_without_them(trainer):
    method = extra.FitNet()
    setup, predictions = trainer(method)
    student, targets = setup.build(), method.build_targets(predictions, SPACE)
    inputs = student.featurize(setup.transfer)
    with fork_rng(derive_seed(setup.seed, "", 0, "beside")):
        wrapper = FeatureDistillationWrapper(
            student, method.auxiliary_module(predictions, SPACE, student)
        )
    fit(
        wrapper,
        inputs,
        wrapper.auxiliary_loss,
        setup.model,
        seed=setup.seed,
    )
    loss = lambda logits, indices: method.loss(logits, targets, indices)  # noqa: E731
    fit(student, inputs, loss, setup.model, seed=setup.seed)
    expected = distilled(setup, predictions, method)
    assert all(torch.equal(value, expected[name]) for name, value in weights(student).items())


def test_feature_wrapper_returns_logits_and_penultimate_features(trainer):
    setup, _ = trainer(KD(temperature=4))
    student = setup.build()
    wrapper, indices = (
        FeatureDistillationWrapper(student, MeanOverTeachers([], 1.0)),
        torch.arange(7),
    )
    outputs = wrapper.logits(student.featurize(setup.transfer), indices.numpy())
    assert outputs.shape == (7, 2 + 8)
    torch.testing.assert_close(student.module.out(outputs[:, 2:]), outputs[:, :2])
    assert wrapper.auxiliary_loss(outputs, indices).item() == 0


def test_feature_methods_are_registered_and_request_embeddings(monkeypatch):
    monkeypatch.setattr(plugins, "_plugins", {})
    plugins.load_plugins([PLUGIN])
    names = ["embedding-distillation", "fitnet", "vid", "rkd", "crd"]
    methods = parse_methods([MethodSpec(name=name) for name in names])
    assert [m.name for m in methods] == names
    assert all(list(dict(m.requirements.follow_ups)) == ["embeddings"] for m in methods)
