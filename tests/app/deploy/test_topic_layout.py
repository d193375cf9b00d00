"""Preparation of the server and client directories of a topic modeling deployment."""

import shutil
import tomllib
from dataclasses import replace
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

import fedkd
from clients.site import LocalSite
from fedkd._utils.json_lines import read_rows
from fedkd.algorithms.topic_distillation import TopicDistillation
from fedkd.app.deploy.approval.decisions import (
    approved_jobs,
    check_client,
    pending_jobs,
    review_job,
)
from fedkd.app.deploy.approval.job_checks import parse_job
from fedkd.app.deploy.approval.new_budget import start_new_budget
from fedkd.app.deploy.approval.sample_keys import read_samples
from fedkd.app.deploy.demo import imitate_client
from fedkd.app.deploy.students.download_checks import ApprovedJob, check_student
from fedkd.app.deploy.students.personalize import save_client_model
from fedkd.app.report.topics.topic_page import write_topic_report
from fedkd.app.run.run_files import prepare_run
from fedkd.data.samples import Samples
from fedkd.errors import PolicyError, ReleaseError
from fedkd.federation.deployment_settings import read_client_settings
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.protocol.messages import read_refusal
from fedkd.federation.run_directory import RunDirectory
from fedkd.generators.word_sketch import WordSketch
from fedkd.results.seed_result import read_result
from tests.app.deploy.coordinator import ask
from tests.app.deploy.federation import allow, set_policy
from tests.app.deploy.fetching import download
from tests.app.deploy.jobs import approve, run_job, server_run, submit
from tests.app.deploy.topic_deployment import (
    NAMES,
    make_topic_deployment,
    private_texts,
    seed_dir,
    set_data,
)
from tests.end_to_end.small import run as simulate
from tests.errors import codes, raises
from tests.topics.requests import send_words, take
from tests.topics.small_run import ALGORITHMS, of_sites, themed_sites, themes_of


def test_client_settings_include_per_client_topic_model_overrides(topic_deployment: Path) -> None:
    for name, topics in zip(NAMES, (5, 4, 5), strict=True):
        file = topic_deployment / "clients" / name / "client.toml"
        values = tomllib.loads(file.read_text())
        assert "teacher" not in values and "label_column =" not in file.read_text()
        settings = read_client_settings(file.parent)
        assert settings.topics is not None and settings.topics.num_topics == topics
        assert settings.topics.hidden_sizes == (12,) and settings.topics.epochs == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "secure"),
    [("topic-clusters", False), ("topic-clusters", True), ("topic-distillation", False)],
)
def test_deployment_matches_simulation_and_delivers_the_student(
    tmp_path, name, secure, monkeypatch
) -> None:
    seed = LocalSite.seed  # A deployed teacher's is secret, so it would differ.
    monkeypatch.setattr(LocalSite, "seed", lambda site, purpose, **_: seed(site, purpose))
    sites = dict(zip(NAMES, themed_sites().values(), strict=True))
    changes = {"privacy.secure_aggregation": secure}
    if ALGORITHMS[name]:
        changes["topics.public_fraction"] = 0.3  # A job needs 50 queries.
    scenario = of_sites(tmp_path, ALGORITHMS[name], changes, sites=sites)
    inline = simulate(scenario)
    root = make_topic_deployment(tmp_path, scenario, inline)
    for client in NAMES:
        set_policy(root / "clients" / client, allow("cluster_sums"))
    run = run_job(root, submit(root))
    assert read_result(run).hashes == read_result(inline).hashes
    assert (
        read_result(run).methods[name]["accuracy"] == read_result(inline).methods[name]["accuracy"]
    )
    assert write_topic_report(run.root.parent).is_file()
    assert not list((root / "server").rglob("private.jsonl"))
    (folder,) = download(root / "clients" / NAMES[0], run)
    assert fedkd.load_student(folder).top_words() == fedkd.load_student(inline.root).top_words()


@pytest.mark.slow
def test_server_needs_no_documents_and_clients_refuse_a_crafted_student(tmp_path, caplog) -> None:
    root = make_topic_deployment(tmp_path, of_sites(tmp_path), None)
    for name, frame in zip(NAMES, themed_sites().values(), strict=True):
        frame.assign(who=frame.index).to_csv(root / "clients" / name / "own.csv")
        set_data(root / "clients" / name, "own.csv", 'group_column = "who"')
        set_policy(root / "clients" / name, allow("cluster_sums"))
    job = submit(root, "data={}", "clients={count=3}")
    assert not job.public[0].transfer and not job.public[0].test
    run = run_job(root, job)
    assert read_result(run).methods["topic-clusters"]["npmi"] is None
    assert write_topic_report(run.root.parent).is_file()
    client = root / "clients" / NAMES[0]
    (saved,) = download(client, run)
    caplog.clear()
    save_client_model(client, saved)
    assert not caplog.records
    model = fedkd.load_student(saved)
    assert len(themes_of(model)) == 4
    assert start_new_budget(client, "the same documents", print).code == "budget_carried_over"

    terms = ApprovedJob(parse_job(job, client), job.public[0])
    twice = [0, 1, 2, 3, 0]
    crafted = {
        "encoder": replace(model, encoder="someone/else", fingerprint="0" * 64),
        "num_topics": replace(
            model, components_=model.components_[twice], assigner=model.assigner[twice]
        ),
    }
    for key, student in crafted.items():
        student.save(tmp_path / key)
        with raises(ReleaseError, key=key):
            check_student(tmp_path / key, terms)


@pytest.mark.slow
def test_server_and_clients_share_public_but_no_private_documents(
    topic_deployment: Path, simulated_topics: RunDirectory
) -> None:
    job = submit(topic_deployment)
    run = server_run(topic_deployment, job)
    public = list(run.public_inputs("transfer"))
    assert public == list(simulated_topics.public_inputs("transfer")) and not job.public[0].test
    test = list(run.public_inputs("test"))
    assert sorted(test) == sorted(simulated_topics.public_inputs("test"))
    reference = read_rows(run.root / "reference.jsonl")["text"]
    assert set(reference) >= {words for _, words in (*public, *test)}
    for index, name in enumerate(NAMES):
        client = topic_deployment / "clients" / name
        approve(client, job)
        private = private_texts(seed_dir(client))
        assert private == private_texts(simulated_topics.client(index))
        assert not set(private) & {text for text, _ in (*public, *test)}


def test_client_with_a_group_column_counts_people(topic_deployment: Path) -> None:
    client = topic_deployment / "clients" / "client-0"
    rows = ["surname flu,0\n" if n < 10 else f"flu,{n}\n" for n in range(20)]
    (client / "local.csv").write_text("text,patient\n" + "".join(rows))
    set_data(client, "local.csv", 'group_column = "patient"')
    approve(client)
    table = take(seed_dir(client), "common_words").arrays["sketch"]
    assert WordSketch(2000, 6000).decode(table) == ({"flu": 20}, True)


def test_client_reads_private_data_from_octis_directory(topic_deployment: Path) -> None:
    client = topic_deployment / "clients" / "client-0"
    (client / "octis").mkdir()
    words = [f"word{index}" for index in range(12)]
    lines = [f"{' '.join(words)}\ttrain\tx", f"{words[0]}\tval\tx"] * 5
    lines += [f"{words[3]} {words[1]} unknown\ttest\tx"]
    (client / "octis" / "corpus.tsv").write_text("\n".join(lines) + "\n")
    (client / "octis" / "vocabulary.txt").write_text("\n".join(words) + "\n")
    set_data(client, "octis")
    approve(client)
    assert private_texts(seed_dir(client)) == [" ".join(words), words[0]] * 5


@pytest.mark.slow
def test_distillation_needs_neither_a_test_set_nor_consent_to_counts(
    topic_deployment: Path,
) -> None:
    run = run_job(topic_deployment, submit(topic_deployment, "data.test_size=0"))
    (student,) = read_result(run).methods.values()
    assert np.isfinite(student["npmi"]) and "accuracy" not in student
    assert "step_declined" in codes(run.warnings())
    assert "cluster_counts" not in {entry["kind"] for entry in run.records("ledger")}
    assert write_topic_report(run.root.parent).is_file()


def test_new_budget_recognizes_documents_without_a_valid_job(topic_deployment: Path) -> None:
    client = topic_deployment / "clients" / NAMES[0]
    approve(client)
    open_budget(client / "state", "").bind_dataset(seed_dir(client) / "private.jsonl")
    (seed_dir(client).parent / "job.json").write_text('{"scenario": {"topics": {"removed": 1}}}')
    assert start_new_budget(client, "the same documents", print).code == "budget_carried_over"


def test_new_budget_recognizes_documents_used_without_their_digit_words(
    topic_deployment: Path,
) -> None:
    client = topic_deployment / "clients" / NAMES[0]
    (client / "genes.csv").write_text("text\nthe brca1 gene study\n")
    set_data(client, path="genes.csv")
    keys = read_samples(client, read_client_settings(client)).keys
    assert {"brca1 gene study", "gene study"} <= set(keys)


def test_client_with_a_topic_job_of_version_0_6_goes_on(topic_deployment: Path) -> None:
    """``topic_job_0_6/`` has a client's documents, and its state after approving word queries."""
    client = topic_deployment / "clients" / NAMES[0]
    shutil.copytree(Path(__file__).with_name("topic_job_0_6"), client, dirs_exist_ok=True)
    set_data(client, "docs.csv")
    set_policy(client, allow("exact_statistics"))
    (old,) = approved_jobs(client)
    open_budget(client / "state", "").bind_dataset(client / "state" / old / "0/private.jsonl")

    assert check_client(client) and pending_jobs(client) == []
    assert "refused" in codes(review_job(client, old))
    for step in ("word_counts", "common_words", "center_sums"):
        assert read_refusal(ask(client, f"{old}/0", step, transfer_id="", inputs=""))
    approve(client)
    assert len(approved_jobs(client)) == 2


def test_new_budget_recognizes_the_documents_of_version_0_6(topic_deployment: Path) -> None:
    client = topic_deployment / "clients" / NAMES[0]
    shutil.copytree(Path(__file__).with_name("topic_job_0_6"), client, dirs_exist_ok=True)
    (stored,) = client.glob("state/*/0/private.jsonl")
    open_budget(client / "state", "").bind_dataset(stored)
    set_data(client, "docs.csv")
    assert start_new_budget(client, "the same documents", print).code == "budget_carried_over"
    set_data(client, "documents.jsonl")
    assert start_new_budget(client, "other documents", print).code == "budget_started"


@pytest.mark.slow
def test_job_only_reads_a_column_that_the_client_offers(tmp_path: Path) -> None:
    scenario = of_sites(tmp_path, {"topics.words_column": "lemmas"})
    root = make_topic_deployment(tmp_path, scenario, None)
    client = root / "clients" / NAMES[0]
    set_policy(client, allow("cluster_sums"))
    set_data(client, str(tmp_path / "north.csv"))
    with raises(PolicyError, key="topics.words_column", value="label"):
        approve(client, submit(root, "topics.words_column=label"))
    set_data(client, str(tmp_path / "north.csv"), 'input_columns = ["lemmas"]')
    assert check_client(client)
    approve(client)
    table = take(seed_dir(client), "common_words").arrays["sketch"]
    assert "ICEA" in WordSketch(2000, 6000).decode(table)[0]
    open_budget(client / "state", "").bind_dataset(seed_dir(client) / "private.jsonl")
    assert start_new_budget(client, "the same documents", print).code == "budget_carried_over"


@pytest.mark.slow
@pytest.mark.parametrize("words_column", [None, "lemmas"])
def test_demo_client_has_the_simulated_documents(tmp_path: Path, words_column) -> None:
    scenario = of_sites(tmp_path, {"topics.words_column": words_column})
    simulated = prepare_run(scenario, 0)
    client = make_topic_deployment(tmp_path, scenario, None) / "clients" / NAMES[0]
    imitate_client(client, scenario, simulated, 0)
    set_policy(client, allow("cluster_sums"))
    approve(client)
    folders = seed_dir(client), simulated.client(0)
    deployed, expected = (list(Samples.read(f / "private.jsonl").inputs) for f in folders)
    assert deployed == expected


@pytest.mark.slow
def test_teachers_seed_is_secret_and_survives_an_interruption(topic_deployment) -> None:
    folder = topic_deployment / "clients" / NAMES[0]
    approve(folder)
    send_words(seed_dir(folder), b"a\nzeta")
    twin = shutil.copytree(folder, folder.with_name("twin"), symlinks=True)
    with mock.patch.object(TopicDistillation, "fit_alone", side_effect=KeyboardInterrupt) as fit:
        for client in (folder, folder, twin):
            with pytest.raises(KeyboardInterrupt):
                take(seed_dir(client), "topic_teacher")
    first, resumed, other = (call.args[3] for call in fit.call_args_list)
    assert first == resumed != other
