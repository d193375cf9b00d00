"""Preparation of the server and client directories of a topic modeling deployment."""

from __future__ import annotations

import csv
import tomllib
from itertools import product
from pathlib import Path

import numpy as np
import pytest

from fedkd._utils.files import read_json, read_rows
from fedkd.app.deploy.approval.new_budget import read_samples, start_new_budget
from fedkd.app.prepare.topic_data import baseline_warnings
from fedkd.app.report.topics.topic_page import write_topic_report
from fedkd.app.scenario.load import parse_scenario
from fedkd.errors import FedkdError
from fedkd.federation.deployment_settings import read_client_settings
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.topics.topic_client_config import read_topic_client_config
from tests.app.deploy.conftest import notice_counts
from tests.app.deploy.jobs import approve, run_job, server_run, submit
from tests.app.deploy.topic_deployment import (
    NAMES,
    make_topic_deployment,
    seed_dir,
    set_data,
    topic_scenario,
)
from tests.end_to_end.small import run as simulate


def test_client_settings_include_per_client_topic_model_overrides(topic_deployment: Path) -> None:
    for name, topics in zip(NAMES, (5, 4, 5), strict=True):
        file = topic_deployment / "clients" / name / "client.toml"
        values = tomllib.loads(file.read_text())
        assert "teacher" not in values and "label_column =" not in file.read_text()
        settings = read_client_settings(file.parent)
        assert settings.topics is not None and settings.topics.num_topics == topics
        assert settings.topics.hidden_sizes == (12,) and settings.topics.epochs == 2


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_topic_deployment_matches_simulation_and_resumes_without_retraining(
    tmp_path: Path, rounds: int
) -> None:
    data = {"source": "generated:topics", "transfer": {"from": "train", "max_samples": 200}}
    methods = [
        {"name": "topics"},
        {"name": "topics", "latent_weight": 0.1},
    ]
    topics = {"baselines": ["lda"]}
    scenario = topic_scenario(
        tmp_path / "runs", data=data, method=methods, topics=topics, algorithm={"rounds": rounds}
    )
    inline = simulate(scenario)
    folder = make_topic_deployment(tmp_path, scenario, inline)
    for name in NAMES:
        with (folder / "clients" / name / "policy.toml").open("a") as policy:
            policy.write("\nallow = ['defaults', 'codistillation']\n")
    job = submit(folder)
    run = run_job(folder, job)
    (skipped,) = baseline_warnings(scenario.topics)
    result, expected = read_json(run.result), read_json(inline.result)
    assert result["hashes"] == expected["hashes"]
    paths = sorted(
        p.relative_to(inline.transfer_predictions)
        for p in inline.transfer_predictions.rglob("*.npz")
    )
    assert paths
    for path in paths:
        assert arrays(run.transfer_predictions / path) == arrays(inline.transfer_predictions / path)
    metrics, expected_metrics = (loaded["methods"]["topics/size"] for loaded in (result, expected))
    # Perplexity uses random samples that depend on the order of the test documents.
    assert metrics["perplexity"] == pytest.approx(expected_metrics["perplexity"], rel=0.01)
    assert "lda" not in result["baselines"] and skipped in result["warnings"]
    assert write_topic_report(run.root.parent).is_file()
    trained = sorted((folder / "clients").glob("*/state/*/*/topics/*/metrics.json"))
    before = [file.stat().st_mtime_ns for file in trained]
    for file in (
        run.topics_checkpoint(rounds - 1),
        run.root / "DONE",
        run.transfer_predictions / "client-1" / f"round-{rounds - 1}-bn-2-000000000.npz",
    ):
        file.unlink(missing_ok=True)
    run_job(folder, job)
    assert read_json(run.result)["hashes"] == expected["hashes"]
    if rounds == 1:  # A new job reuses the teachers too.
        assert read_json(run_job(folder, submit(folder)).result)["hashes"] == expected["hashes"]
        assert sorted((folder / "clients").rglob("metrics.json")) == trained
    assert len(before) == 3 * rounds and [file.stat().st_mtime_ns for file in trained] == before
    assert not list((folder / "server").rglob("private.jsonl"))


def arrays(file: Path) -> dict[str, bytes]:
    with np.load(file, allow_pickle=False) as loaded:
        return {name: loaded[name].tobytes() for name in loaded}


def test_server_and_clients_share_public_but_no_private_documents(
    topic_deployment: Path, simulated_topics: RunDirectory
) -> None:
    run = server_run(topic_deployment, submit(topic_deployment))
    public = read_rows(run.public / "transfer.jsonl")["text"]
    assert public == read_rows(simulated_topics.public / "transfer.jsonl")["text"]
    test = read_rows(run.public / "test.jsonl")["text"]
    assert sorted(test) == sorted(read_rows(simulated_topics.public / "test.jsonl")["text"])
    assert read_rows(run.root / "reference.jsonl")["text"] == [*public, *test]
    server_texts = set(public) | set(test)
    for index, name in enumerate(NAMES):
        client = topic_deployment / "clients" / name
        approve(client)
        run_dir = seed_dir(client)
        assert read_rows(run_dir / "texts" / "transfer.jsonl")["text"] == public
        private = read_rows(run_dir / "private.jsonl")["text"]
        assert private == read_rows(simulated_topics.client(index) / "private.jsonl")["text"]
        assert not server_texts & set(private)
        config = read_topic_client_config(run_dir)
        assert config == read_topic_client_config(simulated_topics.client(index))
    with np.load(run.test_labels) as truth:
        assert set(truth["client"].tolist()) == {-1} and len(truth["test"]) == len(test)


def test_duplicates_of_public_documents_are_reported_and_kept(
    topic_deployment: Path, simulated_topics: RunDirectory
) -> None:
    client = topic_deployment / "clients" / "client-0"
    private = read_rows(simulated_topics.client(0) / "private.jsonl")["text"]
    public = read_rows(simulated_topics.public / "transfer.jsonl")["text"]
    with (client / "local.csv").open("w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file)
        writer.writerow(["id", "text"])
        writer.writerows(enumerate([*private, public[0], f"  {public[1]} unheard-of"]))
    set_data(client, "local.csv", 'test = "local.csv"')
    notes = approve(client)
    assert notice_counts(notes, "public_duplicates") == [1]
    expected = [*private, public[0], f"{public[1]} unheard-of"]
    assert read_rows(seed_dir(client) / "private.jsonl")["text"] == expected
    assert read_rows(seed_dir(client) / "test.jsonl")["text"] == expected


def test_client_with_a_group_column_refuses_to_count_documents(topic_deployment: Path) -> None:
    client = topic_deployment / "clients" / "client-0"
    (client / "local.csv").write_text("text,patient\n" + "rare surname,1\n" * 20)
    set_data(client, "local.csv", 'group_column = "patient"')
    with pytest.raises(FedkdError, match="group_column"):
        approve(client)


def test_client_reads_private_data_from_octis_directory(topic_deployment: Path) -> None:
    client = topic_deployment / "clients" / "client-0"
    (client / "octis").mkdir()
    words = [f"word{index}" for index in range(12)]
    lines = [f"{' '.join(words)}\ttrain\tx", f"{words[0]}\tval\tx"] * 5
    lines += [f"{words[3]} {words[1]} unknown\ttest\tx"]
    (client / "octis" / "corpus.tsv").write_text("\n".join(lines) + "\n")
    (client / "octis" / "vocabulary.txt").write_text("\n".join(words) + "\n")
    set_data(client, "octis", 'test = "octis"')
    assert notice_counts(approve(client), "small_test_set") == [1]
    assert len(read_rows(seed_dir(client) / "private.jsonl")["text"]) == 10
    assert read_rows(seed_dir(client) / "test.jsonl")["text"] == ["word3 word1"]


def test_private_texts_are_tokenized_like_the_public_corpus(tmp_path: Path) -> None:
    subjects = ("Trains", "Boats", "Cafés", "Gardens", "Storms", "Songs")
    moods = ("fast", "slow", "loud", "green", "wild", "sad")
    rows = [
        f"The {subject} of {place} are, {mood}!"
        for place in ("".join(pair) * 2 for pair in product("bdfgklm", "aeiou"))
        for subject, mood in zip(subjects, moods, strict=True)
    ]
    with (tmp_path / "public.csv").open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([["text", "label"], *([row, "a"] for row in rows)])
    scenario = parse_scenario(
        {
            "name": "raw",
            "data": {"source": str(tmp_path / "public.csv"), "test_size": 0.2},
            "clients": {"count": 3},
            "topics": {
                "queries": "documents",
                "public_fraction": 0.4,
                "encoder": "lsa:3",
                "teacher": {"num_topics": 2},
                "student": {"num_topics": 2},
            },
            "method": [{"name": "topics"}],
        }
    )
    folder = make_topic_deployment(tmp_path, scenario, None)
    client = folder / "clients" / "client-0"
    (client / "local.csv").write_text(
        "text\nThe CAFÉS and a Zeppelin\n42!\nThe zeppelin; loud\nLoud?\n"
    )
    set_data(client, "local.csv")
    notes = approve(client)
    assert notice_counts(notes, "short_documents") == [1]
    texts = ["cafés zeppelin", "zeppelin loud", "loud"]
    assert read_rows(seed_dir(client) / "private.jsonl")["text"] == texts


@pytest.mark.slow
def test_topic_job_needs_no_test_set(topic_deployment: Path) -> None:
    assert not submit(topic_deployment, "data.test_size=0").public[0].test
    job = submit(
        topic_deployment, "data.labeled=false", "data.transfer.max_samples=90", "algorithm.rounds=2"
    )
    assert (len(job.public[0].transfer), job.public[0].test) == (90, ())
    run = run_job(topic_deployment, job)
    for student in read_json(run.result)["methods"].values():
        assert np.isfinite(student["npmi"]) and "perplexity" not in student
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
