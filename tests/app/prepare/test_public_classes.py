"""A class's name is private data, and may have been chosen by someone else."""

import json

import pandas as pd
import pytest

import fedkd
from fedkd.data.samples import format_truncated
from fedkd.errors import DataError, Notice, ScenarioError
from tests.app.deploy.reviews import reviews
from tests.errors import raises

DP = {"privacy.epsilon": 8}
SHARE = {"privacy.allow": ["predictions"], "data.transfer": {"from": "train", "max_samples": 20}}


@pytest.fixture
def plan(tmp_path):
    """Plan a run in which one person has six rows of a class that is named after her."""
    rows = pd.DataFrame(reviews(120, 0), columns=["text", "label"]).assign(person=range(120))
    rows.loc[:5, ["label", "person"]] = "Ada", 0
    rows.to_csv(tmp_path / "rows.csv", index=False)
    data = {"source": str(tmp_path / "rows.csv"), "group_column": "person"}
    return lambda overrides: fedkd.plan({"data": data, "clients": {"count": 2}}, overrides)


@pytest.mark.parametrize("privacy", [DP, SHARE])
def test_inferred_class_of_few_people_is_refused(plan, privacy):
    with raises(ScenarioError, code="rare_class_names", key="labels.keep", value=["Ada"]):
        plan(privacy)


@pytest.mark.slow
def test_declared_or_common_class_is_accepted(plan, tmp_path):
    plan({})
    plan(SHARE | {"data.group_column": None})
    plan(SHARE | {"labels.keep": ["bad", "good", "Ada"]})
    (tmp_path / "labels.json").write_text(json.dumps(["bad", "good", "Ada"]))
    plan(SHARE)


def test_messages_escape_what_would_steer_a_terminal():
    name = "a\x1b[2J\x9b\u202e"
    escaped = r"a\x1b[2J\x9b\u202e"
    notice = Notice(f"{name}\n", shareable=True)
    assert notice == notice.shareable == str(DataError(f"{name}\n")) == f"{escaped}\n"
    assert format_truncated([name, "\n"]) == rf"{escaped}, \n"
