"""A site's ``min_document_frequency`` raises the word threshold of every release, on every route.

``tests/pipeline/test_local_data.py`` tests the replies of the rounds, which have no threshold of
their own.
"""

import re

import numpy as np
import pandas as pd
import pytest

import fedkd
from clients.client import load_client
from fedkd._utils.files import read_arrays
from fedkd.app.audit.challenge import ChallengeSet
from fedkd.app.audit.client_statistics import plan_statistic
from fedkd.app.audit.trials import MembershipTrial
from fedkd.app.deploy.approval.decisions import review_job
from fedkd.app.run.run_files import prepare_run
from fedkd.app.scenario.load import parse_scenario
from fedkd.data.samples import Samples
from fedkd.data.types.text import Texts
from fedkd.errors import DataError, ScenarioError
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.run_directory import GENERATOR_FILE
from fedkd.generators import load_generator
from fedkd.generators.word_sketch import WordSketch
from tests.app.deploy.federation import allow, set_policy
from tests.app.deploy.jobs import review, run_job, submit
from tests.app.deploy.reviews import configure, deploy_reviews, reviews
from tests.app.deploy.topic_deployment import NAMES, make_topic_deployment, set_data
from tests.end_to_end.small import run
from tests.errors import raises
from tests.topics.requests import take
from tests.topics.small_run import of_sites, themed_sites

# How many people of one site use each name. No two names share a stem.
PEOPLE = {"xqxq": 2, "zjzj": 3, "vwvw": 4, "yhyh": 5, "qzqz": 8, "jxjx": 9, "gqgq": 14}
RAISED = 9
ELSEWHERE = "wzwz"  # Eight people use it at that site, and twelve at another.
STATISTICS_ONLY = {"statistics_only": True}


def names_of(min_people: int) -> set[str]:
    return {name for name, count in PEOPLE.items() if count >= min_people}


def with_names(frame: pd.DataFrame, people: dict[str, int]) -> pd.DataFrame:
    """Append each name to the texts of as many people."""
    frame = frame.copy()
    for name, count in people.items():
        frame.loc[: count - 1, "text"] += f" {name}"
    return frame


def review_sites(folder) -> dict[str, str]:
    """Write the files of three sites. Only the first has the names of ``PEOPLE``."""
    people = {"a": PEOPLE | {ELSEWHERE: 8}, "b": {ELSEWHERE: 12}, "c": {}}
    for site, own in people.items():
        frame = pd.DataFrame(reviews(40, site), columns=["text", "label"])
        with_names(frame, own).to_csv(folder / f"{site}.csv", index=False)
    return {site: str(folder / f"{site}.csv") for site in people}


def review_scenario(folder, minimum: int, route: str = "plain"):
    files = review_sites(folder)
    server = {}
    if route == "server":  # Its texts only count as a site's if there are rounds.
        server = {"server": {"source": files.pop("a")}, "algorithm": {"rounds": 2}}
    privacy = {"min_document_frequency": minimum, "secure_aggregation": route == "masks"}
    values = {
        "name": "reviews",
        "method": [{"name": "knot"}],
        "data": {"source": list(files.values()), "test_size": 0, "transfer": {"max_samples": 50}},
        "clients": {"count": len(files), "partition": {"by": "source"}},
        "privacy": privacy | ({} if server else STATISTICS_ONLY),
        "student": {"model": "bow", "max_steps": 2},
        "run": {"output_dir": str(folder / "runs"), "baselines": False},
    }
    return parse_scenario(values | server)


def counted_words(folder) -> dict[str, float]:
    """Return the server's vocabulary, with each word's noisy count over all classes and sites."""
    kind = load_generator(next(folder.root.rglob(GENERATOR_FILE)).read_bytes()).kind
    counts = read_arrays(folder.statistic("text_statistics"))["counts"][:, 1:]
    return dict(zip(kind.vocabulary, counts.sum(axis=0) / kind.unit, strict=True))


def stated_people(text: str) -> set[int]:
    return {int(count) for count in re.findall(r"(\d+) (?:of the client's )?people", text)}


def stated_for(notices, kind: str) -> set[int]:
    """Return the numbers of people in the description of one release."""
    (notice,) = (n for n in notices if getattr(n, "details", {}).get("kind") == kind)
    return stated_people(re.sub(r"\d\.\d", "", notice))  # without the amount of noise


def plan_items(scenario) -> list[str]:
    return [item for _, item in fedkd.plan(scenario).releases]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("route", "minimum", "threshold"),
    [
        ("plain", RAISED, RAISED),
        pytest.param("plain", 1, 3, marks=pytest.mark.slow),
        pytest.param("masks", RAISED, RAISED, marks=pytest.mark.slow),
    ],
)
def test_word_lists_and_statistics_have_only_words_of_enough_people(
    tmp_path, route, minimum, threshold
):
    counts = counted_words(run(review_scenario(tmp_path, minimum, route)))
    assert counts.keys() & PEOPLE.keys() == names_of(threshold)
    assert counts[ELSEWHERE] == pytest.approx(12 if threshold > 8 else 20, abs=4)


@pytest.mark.slow
def test_servers_own_texts_obey_the_scenarios_threshold(tmp_path):
    counts = counted_words(run(review_scenario(tmp_path, RAISED, "server")))
    # Up to four of its forty people are held out.
    assert names_of(RAISED + 4) <= counts.keys() & PEOPLE.keys() <= names_of(RAISED)
    assert counts[ELSEWHERE] == pytest.approx(11, abs=4)


@pytest.mark.slow
@pytest.mark.parametrize("is_masked", [False, True])
def test_deployed_site_applies_and_states_its_own_threshold(tmp_path, is_masked):
    root = tmp_path / "deployment"
    client = deploy_reviews(root, allow("exact_statistics"), "abc")
    for site, file in review_sites(tmp_path).items():
        data = {"path": file, "num_samples": 40, "class_names": ["bad", "good"]}
        configure(root / "clients" / site, data=data)
    set_policy(client, f"{allow('exact_statistics')}min_document_frequency = {RAISED}")
    job = submit(
        root,
        "data={transfer={from='synthetic', max_samples=50}}",
        "privacy={statistics_only=true, min_document_frequency=1}",
        f"privacy.secure_aggregation={str(is_masked).lower()}",
    )
    counts = counted_words(run_job(root, job))
    assert counts.keys() & PEOPLE.keys() == names_of(RAISED)
    assert counts[ELSEWHERE] == pytest.approx(12, abs=4)
    for site, threshold in (("a", RAISED), ("b", 3)):
        lines = review_job(root / "clients" / site, job.id)
        assert stated_for(lines, "words") == stated_for(lines, "text_statistics") == {threshold}
        entries = read_ledger(root / "clients" / site / "state/ledger.jsonl")
        (entry,) = (entry for entry in entries if entry["kind"] == "words")
        assert stated_people(entry["description"]) == {threshold}


@pytest.mark.parametrize(("minimum", "threshold"), [(1, 3), (RAISED, RAISED)])
def test_check_states_the_threshold_of_lists_and_statistics(tmp_path, minimum, threshold):
    items = plan_items(review_scenario(tmp_path, minimum))
    assert stated_for(items, "words") == stated_for(items, "text_statistics") == {threshold}


@pytest.mark.slow
def test_check_forecasts_the_words_that_a_higher_threshold_withholds(tmp_path):
    def warnings(minimum):
        found = fedkd.plan(review_scenario(tmp_path, minimum)).warnings
        return [warning for warning in found if warning.code == "rare_words"]

    assert not warnings(2)
    (warning,) = warnings(RAISED)
    assert stated_people(warning) == {RAISED}
    with raises(DataError, code="empty_vocabulary"):
        warnings(41)


@pytest.mark.parametrize(("minimum", "threshold"), [(1, 3), (RAISED, RAISED)])
def test_audit_attacks_the_statistics_with_the_same_threshold(tmp_path, minimum, threshold):
    client = load_client(prepare_run(review_scenario(tmp_path, minimum), 0).client(0))
    train = client.load_private_data("private")
    # The attacker's own texts put every name into the vocabulary.
    known = Samples.of(Texts(f"{' '.join(PEOPLE)} {row}" for row in range(3)), np.zeros(3, int))
    nobody = np.arange(0)
    trial = MembershipTrial(train, ChallengeSet(nobody, nobody, nobody, Texts()), known)
    statistic = plan_statistic(
        "text_statistics",
        trial,
        config=client.config,
        policy=client.policy,
        public=Texts(),
        cache_dir=tmp_path,
    )
    is_counted = statistic.compute(train)["counts"][:, 1:].any(axis=0)
    counted = dict(zip(statistic.kind.vocabulary, is_counted, strict=True))
    assert set(filter(counted.__getitem__, PEOPLE)) == names_of(threshold)


@pytest.mark.slow
@pytest.mark.parametrize(("minimum", "threshold"), [(1, 5), (RAISED, RAISED)])
def test_topic_site_lists_the_words_that_check_states(tmp_path, minimum, threshold):
    sites = themed_sites()
    sites["north"] = with_names(sites["north"], PEOPLE)
    changes = {"data.test_size": 0, "privacy.min_document_frequency": minimum}
    scenario = of_sites(tmp_path, changes, sites=sites)
    reply = take(prepare_run(scenario, 0).client(0), "common_words")
    counts, _ = WordSketch(2000, 6000).decode(reply.arrays["sketch"])
    assert counts.keys() & PEOPLE.keys() == names_of(threshold)
    assert stated_people(reply.reveals) == {threshold}
    assert stated_for(plan_items(scenario), "common_words") == {threshold}


@pytest.mark.slow
def test_review_of_a_topic_job_states_the_sites_threshold(tmp_path):
    client = make_topic_deployment(tmp_path, of_sites(tmp_path), None) / "clients" / NAMES[0]
    themed_sites()["north"].to_csv(client / "own.csv")
    set_data(client, "own.csv")
    set_policy(client, f"{allow('cluster_sums')}min_document_frequency = {RAISED}")
    assert stated_for(review(client, "data={}", "clients={count=3}"), "common_words") == {RAISED}


def table_with_names() -> pd.DataFrame:
    """Return a table that has the names both as categories and within a column of free text."""
    frame = with_names(pd.DataFrame(reviews(80, "a"), columns=["text", "label"]), PEOPLE)
    family = [name for name, count in PEOPLE.items() for _ in range(count)]
    return frame.assign(family=family + ["other"] * (80 - len(family)), age=np.arange(80) % 37)


@pytest.mark.slow
@pytest.mark.parametrize("entry", ["fit", "scenario"])
@pytest.mark.parametrize(("minimum", "threshold"), [(1, 5), (RAISED, RAISED)])
def test_drafted_schema_has_only_values_of_enough_people(tmp_path, entry, minimum, threshold):
    frame = table_with_names()
    settings = {
        "data": {"test_size": 0, "transfer": {"max_samples": 50}},
        "privacy": STATISTICS_ONLY | {"min_document_frequency": minimum},
        "student": {"model": "mlp", "max_steps": 2},
        "run": {"output_dir": str(tmp_path / "runs"), "baselines": False},
    }
    if entry == "fit":
        sites = [frame[::2], frame[1::2]]
        result = fedkd.fit(sites, label="label", text=False, overrides=settings, progress=False)
    else:
        frame.to_csv(file := tmp_path / "table.csv", index=False)
        settings["data"] |= {"source": str(file), "input_type": "table"}
        result = fedkd.run(settings | {"clients": {"count": 2}}, progress=False)
    fields = {field["name"]: field for field in result.student.spec.schema["data_schema"]["fields"]}
    assert set(fields["text"]["vocabulary"]) & PEOPLE.keys() == names_of(threshold)
    assert set(fields["family"]["frequentValues"]) & PEOPLE.keys() == names_of(threshold)


def test_fit_refuses_an_invalid_threshold_before_it_drafts_a_schema(tmp_path):
    overrides = {"privacy.min_document_frequency": "ten", "run.output_dir": str(tmp_path)}
    with raises(ScenarioError, key="privacy.min_document_frequency"):
        fedkd.fit([table_with_names()] * 2, label="label", text=False, overrides=overrides)
