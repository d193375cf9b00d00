"""Structured errors: rendering, rescoping, pickling and translation from pydantic."""

import pickle

import pytest
from pydantic import BaseModel, model_validator

from fedkd._utils.config_errors import suggest
from fedkd._utils.logs import warn_all
from fedkd._utils.registry import parse_config
from fedkd.app.scenario.load import parse_scenario
from fedkd.errors import (
    ArgumentError,
    DataError,
    FedkdWarning,
    Notice,
    ScenarioError,
    rescope_error_key,
)
from tests.app.cli.commands import fedkd
from tests.errors import raises, run_cli


def test_error_message_rendering_snapshot():
    first = DataError("Unknown key $key.", key="a.lr", line=12, suggestion="learning_rate")
    second = DataError("$value costs $5.", value="$key", file="a.csv", line=3, hint="Fix it.")
    assert str(DataError.from_errors([first, second, first])).splitlines() == [
        "Unknown key `a.lr` (line 12). Did you mean `learning_rate`?",
        "a.csv:3: '$key' costs $5. Fix it.",
    ]


@pytest.mark.parametrize(
    ("key", "rescoped"),
    [("model", "student"), ("model.name", "student.name"), ("models", "models")],
)
def test_renaming_config_key_in_error_replaces_whole_dotted_segments(key, rescoped):
    with raises(DataError, key=rescoped, mentions=rescoped), rescope_error_key("model", "student"):
        raise DataError("$key is wrong.", key=key)


def test_errors_and_warnings_survive_pickling():
    error = ScenarioError("$key is $value.", key="a", value=[1], hint="Fix it.", code="c", line=2)
    notice = Notice("Careful.", code="careful", count=3)
    group, copy = pickle.loads(pickle.dumps((DataError(errors=[error]), notice)))
    assert vars(group.errors[0]) == vars(error)
    assert (copy, copy.code, copy.details) == ("Careful.", "careful", {"count": 3})


@pytest.mark.parametrize("error_type", [ScenarioError, ArgumentError])
def test_validator_errors_keep_their_fields_and_get_the_full_key(error_type):
    fields = {"value": 5, "hint": "Lower it.", "code": "too_large"}

    class Inner(BaseModel):
        @model_validator(mode="after")
        def _check(self):
            raise error_type("$key is $value.", key="quorum", **fields)

    class Outer(BaseModel):
        inner: Inner

    with raises(ScenarioError, key="outer.inner.quorum", **fields):
        parse_config(Outer, {"inner": {}}, "outer")


def test_unknown_keys_are_reported_before_missing_keys():
    with raises(ScenarioError, key="data", code="missing_key") as caught:
        parse_scenario({"dataset": {}})
    first = caught.value.errors[0]
    assert (first.key, first.code, first.suggestion) == ("dataset", "unknown_key", "data")


def test_config_key_synonyms_are_suggested_only_where_they_are_valid():
    assert suggest("lr", ["epochs", "learning_rate"]) == "learning_rate"
    assert suggest("lr", ["epochs"]) is None


@pytest.mark.parametrize(
    ("key", "value", "suggestion"),
    [
        ("student.lr", 0.1, "learning_rate"),
        ("student.model", "tfidf", "bow"),
        ("method.0.name", "ce", "cross-entropy"),
        ("clients.partition.by", "non-iid", "dirichlet"),
    ],
)
def test_check_suggests_synonyms_of_keys_and_values(key, value, suggestion):
    with raises(ScenarioError, key=key, value=value, suggestion=suggestion):
        run_cli("check", "generated-emotions", "--set", f"{key}={value}")


@pytest.mark.parametrize("options", [(), ("--verbose",)])
def test_cli_logs_the_traceback_only_when_verbose(options, tmp_path):
    done = fedkd(*options, "check", "missing.toml", cwd=tmp_path)
    assert done.returncode == 2
    assert ("Traceback" in done.stderr) == bool(options)


def test_messages_stay_short_whatever_they_quote():
    cell = "x" * 10**6
    deep = []
    for _ in range(50_000):
        deep = [deep]
    error = DataError(f"$key has {cell}: $value.", key=cell, value=deep, hint=cell, suggestion=cell)
    many = DataError.from_errors(DataError(f"Column {n} is invalid.") for n in range(5000))
    assert max(len(str(error)), len(str(many)), len(Notice(cell))) < 25_000
    assert "4,950" in str(many)


def test_warnings_carry_their_code_and_notes_are_only_logged(caplog) -> None:
    notices = [Notice("Few.", code="rare_classes"), Notice("Done.", code="kept_together")]
    with caplog.at_level("INFO", "fedkd"), pytest.warns(RuntimeWarning) as caught:
        warn_all(notices)
    assert [(w.category, w.message.code, str(w.message)) for w in caught] == [
        (FedkdWarning, "rare_classes", "Few.")
    ]
    assert caplog.messages == ["Done."]
