"""A coordinator crafts the queries, the open-set background and the column types of a job."""

import numpy as np
import pytest

from fedkd._utils.seeds import derive_seed
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.data.schema import DataSchema
from fedkd.data.types.text import Texts
from fedkd.errors import PolicyError
from fedkd.federation.protocol.messages import read_refusal
from fedkd.federation.protocol.release import ARRAYS
from fedkd.federation.releases.drawn_queries import Template
from fedkd.generators import TextKind
from tests.app.deploy import hospitals
from tests.app.deploy.coordinator import PUBLIC, ROUNDS, ask, forge, offer, send_labels
from tests.app.deploy.federation import set_policy
from tests.app.deploy.jobs import approve, submit
from tests.app.deploy.reviews import configure, deploy_reviews, reviews, write_csv
from tests.errors import raises
from tests.patients import PATIENT_SCHEMA, patients

SURNAMES = "okonkwo", "ivanova"


def replies_for_each_surname(tmp_path, policy, num_records, *overrides):
    """Return the predictions and odds of clients that differ only in a queried surname."""
    replies = []
    for surname in SURNAMES:
        client = deploy_reviews(tmp_path / surname, policy)
        rows = reviews(40, "a")
        rows[:num_records] = [(f"{text} {surname}", label) for text, label in rows[:num_records]]
        write_csv(client / "private.csv", rows)
        run, public_id = offer(client, [*((name, "") for name in SURNAMES), *PUBLIC], *overrides)
        arrays = ask(client, run, "predict_transfer", transfer_id=public_id, stop=101)[ARRAYS]
        replies.append({name: arrays[name].data for name in ("probs", "log_odds")})
    return replies


def test_word_of_one_record_changes_no_reply_even_if_it_is_planted_in_the_background(tmp_path):
    first, second = replies_for_each_surname(tmp_path, "", 1)
    assert first == second


@pytest.mark.parametrize(("num_records", "is_hidden"), [(3, True), (4, False)])
def test_job_cannot_lower_the_minimum_document_frequency(tmp_path, num_records, is_hidden):
    policy, job = "min_document_frequency = 4", "privacy.min_document_frequency=1"
    first, second = replies_for_each_surname(tmp_path, policy, num_records, job)
    assert (first == second) == is_hidden


def test_probes_cannot_pass_as_augmented_samples(tmp_path):
    client = deploy_reviews(root := tmp_path / "d")
    job = submit(root, "data.transfer.num_augmented=60")
    public = job.public[0]
    JobPlan(client, job)
    probes = {"transfer": Texts([*public.transfer[:-1], "okonkwo"])}
    smaller_background = {"num_augmented": public.num_augmented + 40}
    for update in (probes, smaller_background):
        crafted = job.model_copy(update={"public": {0: public.model_copy(update=update)}})
        with raises(PolicyError, code="forged_augmentation"):
            JobPlan(client, crafted)


def test_policy_can_accept_only_queries_that_the_client_draws(tmp_path):
    client = deploy_reviews(root := tmp_path / "d", "approval.queries = 'synthetic'")
    with raises(PolicyError, key="approval.queries"):
        JobPlan(client, submit(root))
    root = hospitals.deploy(tmp_path, "approval.queries = 'schema'")
    JobPlan(root / "clients/a", submit(root, "data.transfer.from='schema'"))
    with raises(PolicyError, key="approval.queries"):
        JobPlan(root / "clients/a", submit(root))
    set_policy(root / "clients/a", "approval.queries = 'synthetic'")
    JobPlan(root / "clients/a", submit(root))


def test_first_job_cannot_declare_measurements_categorical(tmp_path):
    root = hospitals.deploy(tmp_path)
    client = root / "clients/a"
    values = sorted({str(value) for value in patients(200, 0).glucose})
    glucose = {"name": "glucose", "constraints": {"enum": values}}
    fields = [glucose if f["name"] == "glucose" else f for f in PATIENT_SCHEMA["fields"]]
    DataSchema.from_dict({"fields": fields}).write(schema := root / "server/schema.json")
    job = submit(root)
    with raises(PolicyError, code="numbers_as_categories", value="glucose"):
        JobPlan(client, job)
    data = {"path": "train.csv", "input_type": "table", "label_column": "outcome"}
    configure(client, data=data | {"schema": str(schema)})
    JobPlan(client, job)


def test_generator_cannot_be_solved_for_known_random_numbers():
    """The forger draws once, and then renames the words so that a query spells its target."""
    words = [f"w{index}" for index in range(1000)]
    parameters = {"class_counts": np.ones(1), "signal": np.ones(()), "smoothing": np.ones(())}
    parameters["frequencies"] = np.full((1, 1000), 0.008)

    def draw(vocabulary):
        generator = TextKind(1, tuple(vocabulary)).build(parameters)
        return Template.of(Texts()).draw(generator, 50, derive_seed(0, "", 0, "any"))[0]

    longest = max(draw(words), key=len).split()
    renamed = {word: f"secret{index}" for index, word in enumerate(longest)}
    target = " ".join(map(renamed.get, longest))
    assert target not in draw(renamed.get(word, word) for word in words)


def test_soft_labels_must_cover_the_rounds_samples(tmp_path):
    client = deploy_reviews(root := tmp_path / "d", "allow = ['defaults', 'codistillation']")
    write_csv(root / "server/public.csv", PUBLIC)
    job = submit(root)
    approve(client, job := forge(job, **ROUNDS))
    ask(client, job.runs[0], "train")
    reply = send_labels(client, job.runs[0], "consensus", 1, np.eye(2)[:1])
    assert read_refusal(reply).key == "size"
    assert read_refusal(ask(client, job.runs[0], "codistill", round_number=1)).key == "consensus"


def test_malformed_requests_never_pause_a_client(tmp_path):
    client = deploy_reviews(root := tmp_path / "d")
    approve(client, job := submit(root))
    for fields, key in (({}, "transfer_id"), ({"transfer_id": "", "start": "x"}, "start")):
        assert read_refusal(ask(client, job.runs[0], "predict_transfer", **fields)).key == key
    assert not (client / "state/refusals.jsonl").exists()
