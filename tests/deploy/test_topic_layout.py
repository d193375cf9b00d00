"""Deployments of topic models: what each side lays out and answers with."""

from __future__ import annotations

import csv
import tomllib
from itertools import product
from pathlib import Path

import numpy as np
import pytest

from fedkd._utils.files import read_json, read_rows
from fedkd.deploy.layout import load_deployed_scenario, prepare_client_dirs, prepare_server_dirs
from fedkd.deploy.settings import read_client_settings
from fedkd.engines.inline import InlineGrid
from fedkd.experiment.runner import run_scenario
from fedkd.run_directory import RunDirectory
from fedkd.scenario.load import parse_scenario
from fedkd.topics.protocol.client_config import read_topic_client_config
from fedkd.topics.report.page import write_topic_report
from server.run import run_seed
from tests.deploy.conftest import at_operators
from tests.deploy.topic_deployment import NAMES, deployment_of, home, scenario_for, set_data


def test_client_file_holds_the_topic_model_of_its_client(with_topics: Path) -> None:
    for name, topics in zip(NAMES, (5, 4, 5), strict=True):
        file = with_topics / "clients" / name / "client.toml"
        values = tomllib.loads(file.read_text())
        assert "teacher" not in values and "label_column =" not in file.read_text()
        settings = read_client_settings(file.parent)
        assert settings.topics is not None and settings.topics.num_topics == topics
        assert settings.topics.hidden_sizes == (12,) and settings.topics.epochs == 2


@pytest.mark.parametrize(
    ("delivery", "rounds"), [("local", 1), pytest.param("server", 2, marks=pytest.mark.slow)]
)
def test_apart_they_answer_with_the_bytes_of_the_simulation(
    tmp_path: Path, delivery: str, rounds: int
) -> None:
    data = {"source": "generated:topics", "transfer": {"max_samples": 200, "delivery": delivery}}
    methods = [
        {"name": "topics"},
        {"name": "topics", "latent_weight": 0.1},
    ]
    topics = {"baselines": ["lda"]}
    scenario = scenario_for(
        tmp_path / "runs", data=data, method=methods, topics=topics, rounds={"count": rounds}
    )
    inline = run_scenario(scenario).seeds[0]
    folder = deployment_of(tmp_path, scenario, inline)
    for name in NAMES:
        with (folder / "clients" / name / "policy.toml").open("a") as policy:
            policy.write("\naccepts_digest = true\n")
        prepare_client_dirs(folder / "clients" / name)
    notes = prepare_server_dirs(folder / "server")
    assert any("companions (lda)" in note for note in notes)
    agreed = load_deployed_scenario(folder / "server")
    run = RunDirectory(folder / "server" / "work" / agreed.folder(0))
    config = {"seed": 0, "run-folder": str(run.root)}
    run_seed(InlineGrid(at_operators(folder, NAMES), 3, config, None), agreed, 0, run)
    result, other = read_json(run.result), read_json(inline.result)
    assert result["hashes"] == other["hashes"]
    answers = sorted(
        p.relative_to(inline.transfer_predictions)
        for p in inline.transfer_predictions.rglob("*.npz")
    )
    assert answers
    for answer in answers:
        assert arrays(run.transfer_predictions / answer) == arrays(
            inline.transfer_predictions / answer
        )
    one, two = (found["methods"]["topics/size"] for found in (result, other))
    assert one["true_topics"] == two["true_topics"]
    # The draws behind it go by the order of the held-out documents.
    assert one["perplexity"] == pytest.approx(two["perplexity"], rel=0.01)
    assert "lda" not in result["baselines"] and "companions (lda)" in str(result["warnings"])
    assert write_topic_report(run.root.parent).is_file()
    trained = sorted((folder / "clients").glob("*/state/*/0/topics/*/metrics.json"))
    before = [file.stat().st_mtime_ns for file in trained]
    for file in (
        run.topics_checkpoint(rounds - 1),
        run.root / "DONE",
        run.transfer_predictions / "client-1" / f"round-{rounds - 1}-bn-2-000000000.npz",
    ):
        file.unlink(missing_ok=True)
    run_seed(InlineGrid(at_operators(folder, NAMES), 3, config, None), agreed, 0, run)
    assert read_json(run.result)["hashes"] == other["hashes"]
    assert len(before) == 3 * rounds and [file.stat().st_mtime_ns for file in trained] == before
    assert not list((folder / "server").rglob("private.jsonl"))


def arrays(file: Path) -> dict[str, bytes]:
    with np.load(file, allow_pickle=False) as found:
        return {name: found[name].tobytes() for name in found}


def test_both_sides_hold_the_public_documents_and_the_server_no_others(
    with_topics: Path, dealt: RunDirectory
) -> None:
    prepare_server_dirs(with_topics / "server")
    agreed = load_deployed_scenario(with_topics / "server")
    run = RunDirectory(with_topics / "server" / "work" / agreed.folder(0))
    public = read_rows(run.public / "transfer.jsonl")["text"]
    assert public == read_rows(dealt.public / "transfer.jsonl")["text"]
    test = read_rows(run.public / "test.jsonl")["text"]
    assert sorted(test) == sorted(read_rows(dealt.public / "test.jsonl")["text"])
    assert read_rows(run.root / "reference.jsonl")["text"] == [*public, *test]
    held = set(public) | set(test)
    for index, name in enumerate(NAMES):
        client = with_topics / "clients" / name
        prepare_client_dirs(client)
        own = home(client)
        assert read_rows(own / "texts" / "transfer.jsonl")["text"] == public
        private = read_rows(own / "private.jsonl")["text"]
        assert private == read_rows(dealt.client(index) / "private.jsonl")["text"]
        assert not held & set(private)
        card = read_topic_client_config(own)
        assert card == read_topic_client_config(dealt.client(index))
    with np.load(run.test_labels) as truth:
        assert set(truth["client"].tolist()) == {-1} and len(truth["test"]) == len(test)


def test_documents_that_repeat_public_ones_are_counted_and_stay(
    with_topics: Path, dealt: RunDirectory
) -> None:
    client = with_topics / "clients" / "client-0"
    private = read_rows(dealt.client(0) / "private.jsonl")["text"]
    public = read_rows(dealt.public / "transfer.jsonl")["text"]
    with (client / "mine.csv").open("w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file)
        writer.writerow(["id", "text"])
        writer.writerows(enumerate([*private, public[0], f"  {public[1]} unheard-of"]))
    set_data(client, "mine.csv", 'test = "mine.csv"')
    notes = prepare_client_dirs(client)
    assert sum("2 documents of mine.csv have the words of a public one" in n for n in notes) == 2
    kept = [*private, public[0], f"{public[1]} unheard-of"]
    assert read_rows(home(client) / "private.jsonl")["text"] == kept
    assert read_rows(home(client) / "test.jsonl")["text"] == kept


def test_an_octis_folder_is_a_clients_own(with_topics: Path) -> None:
    client = with_topics / "clients" / "client-0"
    (client / "octis").mkdir()
    words = [f"word{number}" for number in range(12)]
    lines = [f"{' '.join(words)}\ttrain\tx", f"{words[0]}\tval\tx"] * 5
    lines += [f"{words[3]} {words[1]} unknown\ttest\tx"]
    (client / "octis" / "corpus.tsv").write_text("\n".join(lines) + "\n")
    (client / "octis" / "vocabulary.txt").write_text("\n".join(words) + "\n")
    set_data(client, "octis", 'test = "octis"')
    assert any(
        "averages over 1 test rows nearly tell" in note for note in prepare_client_dirs(client)
    )
    assert len(read_rows(home(client) / "private.jsonl")["text"]) == 10
    assert read_rows(home(client) / "test.jsonl")["text"] == ["word3 word1"]


def test_raw_texts_become_words_as_the_public_ones_do(tmp_path: Path) -> None:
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
                "encoder": "lsa:3",
                "teacher": {"num_topics": 2},
                "student": {"num_topics": 2},
            },
            "method": [{"name": "topics"}],
        }
    )
    folder = deployment_of(tmp_path, scenario, None)
    client = folder / "clients" / "client-0"
    (client / "own.csv").write_text(
        "text\nThe CAFÉS and a Zeppelin\n42!\nThe zeppelin; loud\nLoud?\n"
    )
    set_data(client, "own.csv")
    notes = prepare_client_dirs(client)
    assert any("1 rows of own.csv have no word: rows 2" in note for note in notes)
    texts = ["cafes zeppelin", "zeppelin loud", "loud"]
    assert read_rows(home(client) / "private.jsonl")["text"] == texts
