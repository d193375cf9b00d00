"""Each source has its own text column, and public texts settle that the input is a text."""

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd.app.infer.site_roles import read_public_columns
from fedkd.data.roles.choices import choose_roles
from fedkd.data.roles.data_profile import ColumnRoles
from fedkd.data.roles.texts import settle_text
from fedkd.errors import FedkdError, FedkdWarning
from tests.errors import raises
from tests.tickets import fit_quickly, notices, tickets

NAMES = ["billing", "delivery", "login"]
PUBLIC = tickets(NAMES, 300, seed=8).text
NEW = tickets(NAMES, seed=9)


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def reviews(seed=0, heading="review"):
    rng = np.random.default_rng(seed)
    votes = {name: rng.poisson(2, 90) for name in ("helpful", "photos", "replies")}
    return tickets(NAMES, seed=seed).rename(columns={"text": heading}).assign(**votes)


def assert_headings_are_named(result):
    site, public = notices(result, "other_text_column")
    assert "'feedback'" in site and "'snippet'" in public


def roles_of(site, public):
    tables = {"site": {name: site[name].tolist() for name in site}}
    tables, given = settle_text(
        tables, ColumnRoles(None, None, ""), lambda: read_public_columns(public)
    )
    return choose_roles(tables, given)[0]


@pytest.mark.parametrize(
    ("public", "text"),
    [
        (None, ""),
        (reviews(1).drop(columns="label"), ""),
        (reviews(1).drop(columns=["label", "photos"]), ""),
        (reviews(1).drop(columns="label").rename(columns=str.upper), ""),
        (reviews(1).drop(columns="label").to_numpy(), ""),
        (list(PUBLIC), "review"),
        (PUBLIC.to_frame("review"), "review"),
        (PUBLIC.to_frame("snippet").assign(id=range(300), helpful=1, shop="a"), "review"),
    ],
    ids=[
        "none",
        "rows",
        "most columns",
        "capitals",
        "array",
        "list",
        "same heading",
        "another export",
    ],
)
def test_public_samples_decide_between_texts_and_a_table(public, text):
    assert roles_of(reviews(), public).text == text


def test_public_heading_chooses_among_the_sites_texts():
    site = reviews(heading="body").assign(headline=tickets(NAMES, seed=5).text)
    assert roles_of(site, PUBLIC.to_frame("headline")).text == "headline"


@pytest.mark.slow
@pytest.mark.parametrize("is_file", [True, False])
def test_sites_public_samples_and_new_texts_have_their_own_headings(is_file):
    frames = [reviews(0, "feedback"), reviews(1), reviews(2), PUBLIC.to_frame("snippet")]
    for index, frame in enumerate(frames):
        frame.to_csv(f"{index}.csv", index=False)
    *sites, public = [f"{index}.csv" for index in range(4)] if is_file else frames
    result = fit_quickly(sites, public=public, share="probabilities")
    assert_headings_are_named(result)
    predicted = result.student.predict(list(NEW.text))
    assert (predicted == NEW.label).mean() > 0.9
    with pytest.warns(FedkdWarning, match="'text'"):
        assert result.student.predict(NEW).tolist() == predicted.tolist()


@pytest.mark.slow
def test_topics_take_public_documents_under_another_heading():
    sites = [reviews(0), reviews(1, "feedback")]
    result = fedkd.fit(sites, topics=3, public=PUBLIC.to_frame("snippet"), progress=False)
    assert_headings_are_named(result)


def test_text_column_that_no_site_has_is_a_mistake():
    for seed in (0, 1):
        reviews(seed).to_csv(f"{seed}.csv", index=False)
    with raises(FedkdError, key="data.text_column", suggestion="review"):
        fedkd.run({"data": {"source": ["0.csv", "1.csv"], "text_column": "reveiw"}})


def test_public_file_with_two_equal_texts_is_not_guessed():
    public = pd.DataFrame({"north": PUBLIC, "south": PUBLIC[::-1].tolist()})
    with raises(ValueError, value="text"):
        fit_quickly([tickets(NAMES), tickets(NAMES, seed=1)], public=public)
