"""Attacks on a masked sum of six hospitals that share the noise in their statistics."""

import copy
import json
import shutil

import numpy as np
import pytest

from fedkd._utils.files import read_arrays
from fedkd.app.deploy.approval.decisions import receive_job, review_job
from fedkd.data.types.storage import fingerprint
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.secure_aggregation.fixed_point import SumWeighting
from fedkd.federation.privacy.secure_aggregation.sizes import size_settings
from fedkd.federation.protocol.release import ARRAYS
from fedkd.generators import TableKind
from tests.app.deploy import hospitals
from tests.app.deploy.federation import allow, set_policy
from tests.app.deploy.jobs import approve, details, run_job, submit
from tests.app.deploy.sequences import SECURE, Session, statistic_fields
from tests.errors import codes
from tests.subprocess_site.seeded_secrets import seeded

NAMES = "abcdef"  # Two may collude, five must survive, and any two add all of the noise.
SIZES = dict.fromkeys(NAMES, 20)
JOB = SECURE, "privacy.statistics_only=true", "clients.evaluate_student=false", "student.epochs=1"


@pytest.fixture
def root(tmp_path):
    return hospitals.deploy(tmp_path, allow("exact_statistics", "shared_noise"), 20, NAMES)


def approved(root, *overrides):
    job = submit(root, *JOB, *overrides)
    for name in NAMES:
        approve(root / "clients" / name, job)
    return job


def open_sum(root, job, sizes=SIZES, seed=0):
    fields = statistic_fields(job)
    settings = {key: fingerprint([json.dumps(fields[key])]) for key in ("num_bins", "moments")}
    settings |= size_settings(SumWeighting(), sizes) if sizes else {}
    name = f"table_statistics-{fields['transfer_id'][:12]}"
    return Session(root, job, NAMES, seed, session=name, settings=settings).set_up()


def upload(session):
    replies = session.step("masked", lambda _: statistic_fields(session.job))
    return {name: reply[ARRAYS]["masked"].data for name, reply in replies.items()}


def test_client_uploads_no_share_without_consent_or_for_a_false_size(root):
    set_policy(root / "clients/a", allow("exact_statistics"))
    session = open_sum(root, approved(root), SIZES | {"b": 19})
    assert list(upload(session)) == list("cdef")
    assert [session.refusals[name].key for name in "ab"] == ["allow.shared_noise", "sizes"]
    assert not session.unmask("cdef"), "two of these four could be colluders"
    assert {error.key for name, error in session.refusals.items() if name > "b"} == {"survivors"}


@pytest.mark.slow
def test_job_gets_one_draw_of_shared_noise(root):
    job = approved(root, "seeds=[0, 1, 2]")
    session = open_sum(root, job)
    assert upload(session) == upload(session) and session.active == list(NAMES)
    for seed, sizes in ((1, SIZES), (2, None)):
        other = open_sum(root, job, sizes, seed)
        assert not upload(other)
        assert {error.key for error in other.refusals.values()} == {"shared_noise"}
    assert session.unmask("abcde") == list("abcde")


@pytest.mark.slow
def test_seeds_reuse_one_sum_and_a_second_job_is_reviewed_for_it(root):
    job = submit(root, *JOB, "seeds=[0, 1]")
    runs = [run_job(root, job, seed) for seed in (0, 1)]
    first, second = (read_arrays(run.statistic("table_statistics")) for run in runs)
    assert first["_is_shared"] and "site_noise" not in codes(runs[0].warnings())
    np.testing.assert_equal(first, second)
    client = root / "clients/a"
    (entry,) = (entry for entry in read_ledger(client / "state/ledger.jsonl") if entry["arrays"])
    assert entry["processing"].startswith("shared noise")
    plain = submit(root, *JOB[1:])
    receive_job(client, plain.to_bytes())
    assert details(review_job(client, plain.id), "exposed_shares", "job") == {job.id}


@pytest.mark.slow
def test_one_client_that_declines_keeps_all_of_the_noise_and_is_named(root):
    set_policy(root / "clients/a", allow("exact_statistics"))
    job = submit(root, *JOB)
    run = run_job(root, job)
    for name in "ab":
        review = review_job(root / "clients" / name, job.id)
        assert details(review, "shared_noise", "allowed") == {name == "b"}
    total = read_arrays(run.statistic("table_statistics"))
    assert not total["_is_shared"] and len(total["_clients"]) == 6
    assert "site_noise" in codes(run.warnings())
    assert total["_declining"].tolist() == ["a"]


def test_each_client_draws_its_share_from_a_new_secret_in_each_job(root, monkeypatch):
    keys = []
    compute = TableKind._compute_noisy

    def record(kind, inputs, labels, perturbation, people):
        if perturbation.share:
            keys.append(perturbation.share.key)
        return compute(kind, inputs, labels, perturbation, people)

    monkeypatch.setattr(TableKind, "_compute_noisy", record)
    for epochs in (1, 2):
        upload(open_sum(root, approved(root, f"student.epochs={epochs}")))
    assert len(set(keys)) == 2 * len(NAMES)


def test_shared_noise_cannot_be_recomputed_even_from_all_that_a_client_has_stored(
    root, tmp_path_factory, monkeypatch
):
    """A copy of the client has all public values and even its data, and lacks only new secrets."""
    releases = []
    compute = TableKind._compute_noisy

    def record(kind, inputs, labels, perturbation, people):
        arrays = compute(kind, inputs, labels, perturbation, people)
        if perturbation.share:
            releases.append(copy.deepcopy(arrays))
        return arrays

    session = open_sum(root, approved(root))
    session.active = ["a"]
    monkeypatch.setattr(TableKind, "_compute_noisy", record)
    for secret in ("own", "own", "guessed"):
        twin = tmp_path_factory.mktemp("twin") / root.name
        session.root = shutil.copytree(root, twin, symlinks=True)
        with seeded(secret):
            assert upload(session)
    own, repeated, guessed = releases
    np.testing.assert_equal(own, repeated)
    for name, values in own.items():
        assert np.mean(values != guessed[name]) > 0.5, name
