"""Extreme settings and crafted schemas with which a coordinator tries to defeat the DP noise."""

import numpy as np
import pytest
from pydantic import ValidationError

from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.data.types.storage import read_keys
from fedkd.errors import DataError, PolicyError
from fedkd.federation.privacy.accountant import PrivacyEvent, compute_epsilon
from fedkd.federation.privacy.keystream import NoiseStream
from fedkd.federation.privacy.mechanisms.dp_sgd import DPSGD
from fedkd.generators import SENSITIVITY
from fedkd.generators.prototypes import Projection
from tests.app.deploy.coordinator import forge
from tests.app.deploy.distributed_dp import charges, deploy
from tests.app.deploy.federation import set_policy
from tests.app.deploy.jobs import approve, run_job, submit
from tests.app.deploy.reviews import configure, deploy_reviews
from tests.errors import raises
from tests.federation.privacy.class_sums import class_sums

JOB = "teacher.num_features=64", "privacy.mechanism.name='gaussian'"


@pytest.mark.slow
@pytest.mark.parametrize("secure", ["true", "false"])
def test_job_without_epsilon_spends_half_of_the_clients_own_budget(tmp_path, secure):
    client = deploy(root := tmp_path / "d", "epsilon = 3")
    overrides = f"privacy.secure_aggregation={secure}", "privacy.spare_clients=0"
    run_job(root, submit(root, *JOB, *overrides))
    assert [entry["epsilon_spent"] for entry in charges(client)] == [pytest.approx(1.5, abs=0.01)]


def test_enormous_noise_is_refused_instead_of_vanishing(tmp_path):
    client = deploy_reviews(root := tmp_path / "d", "epsilon = 3")
    privacy = {"mechanism": {"name": "gaussian", "noise_multiplier": 1e15}}
    with raises(PolicyError, code="overflow"):
        approve(client, forge(submit(root), privacy=privacy))
    with raises(PolicyError, code="overflow"):
        NoiseStream(bytes(32)).discrete_gaussian((9,), 1e15 * SENSITIVITY)


@pytest.mark.parametrize("name", ["gaussian", "sampled-gaussian"])
@pytest.mark.filterwarnings(
    "ignore:(overflow|invalid value|divide by zero) encountered"
)  # on purpose
def test_vanishing_noise_is_never_cheap(name):
    earlier = PrivacyEvent(name, 5.0, rate=0.1)
    for exponent in (2, 5, 9, 12, 20, 100, 154, 160, 300):
        assert compute_epsilon([earlier, PrivacyEvent("gaussian", 10.0**-exponent)], 1e-5) > 1000


def test_clipping_norm_cannot_underflow():
    with pytest.raises(ValidationError):
        DPSGD(max_grad_norm=1e-45)


def test_projection_cannot_amplify_an_encoders_rounding_errors():
    # Layer normalization leaves a direction with only rounding errors, which depend on the batch.
    rng, projection = np.random.default_rng(0), Projection(np.zeros(8), np.ones((8, 1)))
    features = rng.normal(size=(2000, 8))
    features -= features.mean(axis=1, keepdims=True)
    batches = features + rng.normal(0, 1e-7, (2, *features.shape))
    first, second = (class_sums(x, np.arange(2000) % 4, 4, projection) for x in batches)
    assert np.linalg.norm(first - second) < 0.05 * SENSITIVITY


@pytest.mark.parametrize(("cell", "canary"), [("7", "secret"), ("1,234", "1,5"), ("7", "inf")])
def test_one_table_row_changes_neither_approval_nor_the_other_rows(tmp_path, cell, canary):
    client, seen = deploy_reviews(root := tmp_path / "d", "epsilon = 3"), []
    (root / "server/public.csv").write_text("a,b\n" + "".join(f"{i},{i}\n" for i in range(99)))
    job = submit(root, "data.input_type='table'", "teacher.model='mlp'", "student.model='mlp'")
    data = {"path": "private.csv", "input_type": "table", "class_names": ["bad", "good"]}
    configure(client, data=data | {"num_samples": 50}, teacher={"model": "mlp"})
    for index, cells in enumerate(([cell] * 9, [cell] * 9 + [canary])):
        rows = "".join(f'{i},"{value}",good\n' for i, value in enumerate(cells))
        (client / "private.csv").write_text(f"a,b,label\n{rows}")
        (plan := JobPlan(client, forge(job, name=f"job{index}"))).write()
        keys = read_keys(plan.seeds[0].run_dir / "private.jsonl")
        seen.append((keys[:9], plan.private.inputs.numbers[:9]))
    np.testing.assert_equal(*seen)
    assert seen[0][1][:, 0].tolist() == list(range(9))
    assert "schema_invalid" in [getattr(note, "code", "") for note in plan.notes]
    set_policy(client)
    with raises(DataError, value="b"):
        JobPlan(client, job)
