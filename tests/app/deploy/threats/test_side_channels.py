"""Attacks by a coordinator who chooses the jobs, the public data and every request."""

import json
import random
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from flwr.app import RecordDict

from fedkd.app.deploy.approval.decisions import receive_job
from fedkd.data.types.storage import fingerprint
from fedkd.errors import DeployError, PolicyError
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.mechanisms.base import TeacherSetup
from fedkd.federation.protocol.job import Job
from fedkd.federation.protocol.messages import ROUND, parse_description, read_refusal
from fedkd.federation.protocol.release import ARRAYS, Release
from fedkd.federation.requests import REQUESTS
from fedkd.models import saved_classifier
from tests.app.deploy.coordinator import (
    FIXED_NOISE,
    PUBLIC,
    ROUNDS,
    SECURE,
    ask,
    forge,
    observe,
    offer,
    send_labels,
)
from tests.app.deploy.jobs import approve, submit
from tests.app.deploy.reviews import DP_SGD, configure, deploy_reviews, reviews, write_csv
from tests.clients.secagg import inbox, make_terms, signatures
from tests.errors import raises

MEMBER, OUTSIDER = reviews(40, "a")[0], reviews(1, "outsider")[0]
NOISY_LABEL = "epsilon = 1\nmechanism = { name = 'noisy-label' }\n"


def test_planted_texts_change_neither_sample_count_nor_training_set(tmp_path):
    client = deploy_reviews(tmp_path / "d", DP_SGD)
    runs = (offer(client, [suspect, *PUBLIC])[0] for suspect in (MEMBER, OUTSIDER))
    first, second = (parse_description(ask(client, run, "query.describe")) for run in runs)
    assert first == second
    assert len({file.resolve() for file in client.rglob("private.jsonl")}) == 1


def test_equality_of_replies_does_not_reveal_membership(tmp_path):
    """The attacker varies the approved data by one suspect, and looks for repeated noise."""
    client, replies = deploy_reviews(tmp_path / "d", FIXED_NOISE), set()
    jobs = [offer(client, [*suspects, *PUBLIC]) for suspects in ([], [MEMBER], [OUTSIDER])]
    for run, public_id in jobs:
        replies.add(
            ask(client, run, "predict_transfer", transfer_id=public_id)[ARRAYS]["probs"].data
        )
    for run, _ in jobs[1:]:  # Only the approved texts can be queried.
        assert read_refusal(ask(client, run, "predict_transfer", transfer_id=jobs[0][1]))
    assert len(replies) == 3
    assert sum(bool(entry["event"]) for entry in read_ledger(client / "state/ledger.jsonl")) == 3


def test_private_file_named_as_public_data_is_not_hashed_into_refusals(tmp_path):
    client = deploy_reviews(tmp_path / "d", DP_SGD)
    private = reviews(100, "a")
    write_csv(client / "private.csv", private)
    write_csv(tmp_path / "d/server/private.csv", PUBLIC)
    data = "{source='private.csv', test_size=0.01, transfer={from='train', max_samples=50}}"
    run, _ = offer(client, PUBLIC, f"data={data}")
    refusal = read_refusal(ask(client, run, "predict_transfer", transfer_id="wrong"))
    assert refusal.key == "transfer_id"
    assert not any(fingerprint([text]) in refusal.reason for text, _ in (*private, *PUBLIC))
    public = "".join(file.read_text() for file in client.glob("state/*/0/texts/*"))
    assert public and not any(text in public for text, _ in private)


@pytest.mark.parametrize("rule", ["min_clients = 3", "approval.require_secure_aggregation = true"])
def test_job_cannot_drop_required_secure_aggregation(tmp_path, rule):
    with raises(PolicyError, key="privacy.secure_aggregation"):
        offer(deploy_reviews(tmp_path / "d", rule), PUBLIC)


def test_fault_injection_is_refused_by_server_and_client(tmp_path):
    client = deploy_reviews(tmp_path / "d")
    with raises(DeployError, key="faults"):
        offer(client, PUBLIC, "faults.rate=0.5")
    with raises(DeployError, key="faults"):
        approve(client, forge(submit(tmp_path / "d"), faults={"rate": 0.5}))


def neighbors(tmp_path: Path, policy: str, names: str = "a") -> list[Path]:
    clients = [deploy_reviews(tmp_path / root, policy, names) for root in "xy"]
    # The extra record is public, and is the only one of its class.
    common = reviews(80, "a")[1::2]
    for client in clients:
        configure(client, min_reply_seconds=0)
    write_csv(clients[0] / "private.csv", common)
    write_csv(clients[1] / "private.csv", [*common, MEMBER])
    write_csv(tmp_path / "x/server/public.csv", [MEMBER, *PUBLIC])
    return clients


def transcript(client: Path, jobs: list[Job], seed: int) -> list[Any]:
    """Observe the replies to generated requests."""
    rng, seen = random.Random(seed), []
    observed: list[Any] = [receive_job(client, job.to_bytes()) for job in jobs]
    types = sorted({name for spec in REQUESTS.values() for name in spec.message_types})
    types += ["predict_transfer"] * 20 + ["bias", "train", "query.describe"] * 4
    for message_type in rng.sample(types * 2, 2 * len(types)):
        job = rng.choice(jobs[:3] * 4 + jobs)
        start, stop = rng.choice([(0, 50), (50, 100)] * 3 + [(20, 70), (0, 101)])
        public_id = rng.choice([fingerprint(job.public[0].transfer)] * 7 + ["wrong"])
        fields = {"start": start, "stop": stop, "transfer_id": public_id}
        reply = ask(client, job.runs[0], message_type, request_id=f"r{rng.randrange(3)}", **fields)
        observed += observe(reply, seen)
    assert len(seen) > len(set(seen)) > 1, "the requests must cover new and replayed releases"
    return observed


@pytest.mark.parametrize(
    ("seed", "policy"),
    [
        (0, FIXED_NOISE),
        (1, NOISY_LABEL),
        (2, "mechanism = { name = 'pate', num_teachers = 3, noise_scale = 50 }\n"),
    ],
    ids=["dp-sgd", "noisy-label", "pate"],
)
@pytest.mark.usefixtures("noisy_label")
def test_neighboring_datasets_give_the_same_transcript_apart_from_dp_outputs(
    tmp_path, seed, policy
):
    clients = neighbors(tmp_path, f"{policy}approval.automatic = true")
    changes = (
        ["student.epochs=1"],
        ["method=[{name='knot', weights='bias'}]", "release.num_bias_inputs=50"],
        ["labels.keep=['good', 'bad']"],
        ["labels.keep=['good', 'other']"],
        ["privacy.min_train_samples=41"],
    )
    jobs = [submit(tmp_path / "x", *overrides) for overrides in changes]
    assert transcript(clients[0], jobs, seed) == transcript(clients[1], jobs, seed)


def rounds_transcript(client: Path, job: Job) -> list[Any]:
    """Observe co-distillation on a poisoned consensus, with a repeated round and a replay."""
    approve(client, job)
    run, seen = job.runs[0], []
    fields = {"transfer_id": fingerprint(job.public[0].transfer)}
    labels = np.tile([0, 1], (100, 1))
    observed = observe(ask(client, run, "train"), seen)
    for index in (0, 1, 1, 2, 1):
        observed += observe(send_labels(client, run, "consensus", index, labels), seen)
        for message_type in ("codistill", "predict_transfer", "evaluate"):
            observed += observe(ask(client, run, message_type, **fields, **{ROUND: index}), seen)
    # Round 1 is replayed until round 2 has deleted its teacher, and is then refused.
    assert [seen.index(data) for data in seen] == [0, 1, 1, 3]
    late = ask(client, run, "predict_transfer", **fields, **{ROUND: 1})
    assert read_refusal(late).code == "out_of_order"
    return observed


def secure_transcript(client: Path, job: Job) -> list[Any]:
    """Observe secure aggregation. Of the random keys and shares, only sizes are compared."""
    public_id, names = fingerprint(job.public[0].transfer), json.dumps(job.clients)
    observed, seen = [], []
    settings = {"weights": "size", "total_samples": 150, "prior_strength": 0}
    settings["sizes"] = json.dumps(dict.fromkeys(job.clients, 50))
    terms = make_terms(job.clients, session=f"transfer-{public_id[:12]}", settings=settings)

    def step(name: str, kind: str, **fields: Any) -> RecordDict:
        fields["terms"] = terms.model_dump_json()
        asked = "predict_transfer" if kind == "masked" else f"query.secagg_{kind}"
        reply = ask(client.with_name(name), job.runs[0], asked, **fields)
        assert not read_refusal(reply)
        return reply

    for name in job.clients:
        approve(client.with_name(name), job)
    keys = {name: parse_description(step(name, "keys")) for name in job.clients}
    shares = {name: parse_description(step(name, "shares", keys=json.dumps(keys))) for name in keys}
    sent = {}
    for key in ("participants", "survivors"):
        replies = {n: step(n, "confirm", **{key: names}, **inbox(n, shares)) for n in keys}
        sent[key] = {name: parse_description(reply) for name, reply in replies.items()}
    for start in (0, 50, 0):
        reply = step("a", "masked", transfer_id=public_id, start=start, stop=start + 50)
        observed += observe(reply, seen)
    revealed = parse_description(step("a", "unmask", **signatures(sent)))
    texts = keys["a"] | shares["a"] | revealed | {"signature": ""}
    assert [seen.index(data) for data in seen] == [0, 1, 0]
    return [*observed, {key: len(text) for key, text in texts.items()}]


@pytest.mark.parametrize("policy", [FIXED_NOISE, NOISY_LABEL], ids=["dp-sgd", "noisy-label"])
@pytest.mark.parametrize(
    ("tables", "record"), [(ROUNDS, rounds_transcript), (SECURE, secure_transcript)]
)
@pytest.mark.usefixtures("noisy_label")
@pytest.mark.slow
def test_neighboring_datasets_give_the_same_transcript_in_rounds_and_secure_aggregation(
    tmp_path, policy, tables, record
):
    first, second = neighbors(tmp_path, f"{policy}allow = ['defaults', 'codistillation']", "abc")
    job = forge(submit(tmp_path / "x"), **tables)
    assert record(first, job) == record(second, job)


def test_dp_sgd_step_size_does_not_depend_on_the_exact_sample_count(tmp_path, monkeypatch):
    """With equal noise and zero gradients, nothing may distinguish two datasets."""
    monkeypatch.setattr("clients.client.secrets.token_bytes", lambda size: b"\1" * size)
    monkeypatch.setattr(
        "fedkd.federation.privacy.dp_sgd_training._clipped_sum",
        lambda net, *_: [0 for _ in net.parameters()],
    )
    replies = []
    for size in (40, 41):
        client = deploy_reviews(tmp_path / f"d{size}", FIXED_NOISE)
        write_csv(client / "private.csv", reviews(size, "a"))
        run, public_id = offer(client, PUBLIC)
        replies.append(ask(client, run, "predict_transfer", transfer_id=public_id)[ARRAYS]["probs"])
    assert replies[0].numpy().std() > 0.01 and replies[0].data == replies[1].data


def test_public_texts_never_hit_the_embedding_cache_of_private_texts(tmp_path, monkeypatch):
    client, caches = deploy_reviews(tmp_path / "d", FIXED_NOISE), {}
    build, load = TeacherSetup.build, saved_classifier.load_classifier

    def spy_build(setup, *args, **kwargs):
        caches["training"] = setup.cache_dir
        return build(setup, *args, **kwargs)

    def spy_load(folder, cache_dir):
        caches["prediction"] = cache_dir
        return load(folder, cache_dir)

    monkeypatch.setattr(TeacherSetup, "build", spy_build)
    monkeypatch.setattr(saved_classifier, "load_classifier", spy_load)
    run, public_id = offer(client, [MEMBER, *PUBLIC])
    ask(client, run, "predict_transfer", transfer_id=public_id)
    assert caches["training"] != caches["prediction"]


def test_record_without_words_does_not_crash_its_own_pate_teacher(tmp_path):
    client = deploy_reviews(
        tmp_path / "d", "epsilon = 1\nmechanism = {name='pate', num_teachers=2}"
    )
    write_csv(client / "private.csv", [("_", "bad")])
    run, public_id = offer(client, PUBLIC)
    assert read_refusal(ask(client, run, "predict_transfer", transfer_id=public_id)) is None


def test_refusal_for_size_does_not_reveal_how_well_unreleased_values_compress(tmp_path):
    client = deploy_reviews(tmp_path / "d", f"{FIXED_NOISE}max_bytes = 20000")
    run, public_id = offer(client, PUBLIC)
    refusals = set()
    for first in (np.full(8000, 0.5), np.random.default_rng(0).random(8000)):
        arrays = {"probs": np.column_stack([first, 1 - first]).astype(np.float16)}
        release = Release("probabilities", arrays, public_id, "labels", (0, 8000))
        ask(client, run, "train")
        with patch("clients.app._handle", return_value=release):
            refusals.add(read_refusal(ask(client, run, "predict_transfer", transfer_id=public_id)))
    (refusal,) = refusals
    assert refusal.key == "max_bytes"
