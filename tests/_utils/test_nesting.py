"""Deeply nested settings are refused before any parser or validator overflows the stack."""

import pytest

from fedkd._utils.nesting import MAX_DEPTH, NestingError, parse_json, parse_toml
from fedkd.app.deploy.scheduler import prepare_job
from fedkd.app.scenario.load import apply_override, read_values
from fedkd.data.schema import DataSchema
from fedkd.errors import DataError, DeployError, ScenarioError
from tests.errors import raises


def nested(depth):
    return "[" * depth + "]" * depth


def test_values_at_the_limit_are_parsed():
    assert str(parse_json(nested(MAX_DEPTH).encode())) == nested(MAX_DEPTH)
    assert str(parse_toml(f"x = {nested(MAX_DEPTH - 1)}")["x"]) == nested(MAX_DEPTH - 1)


@pytest.mark.parametrize("depth", [MAX_DEPTH + 1, 50_000])
def test_every_parser_refuses_deeper_values(tmp_path, depth):
    with pytest.raises(NestingError):
        parse_json(nested(depth))
    file = tmp_path / "deep.toml"
    for text in (f"x = {nested(depth)}", "a." * depth + "a = 1", f"[{'a.' * depth}a]"):
        file.write_text(text)
        with raises(ScenarioError, code="invalid_toml", mentions=str(MAX_DEPTH)):
            read_values(file)
    for override in (f"x={nested(depth)}", "a." * depth + "a=1"):
        with raises(ScenarioError, key="--set", code="nested_too_deeply"):
            apply_override({}, override)
    file.write_text(nested(depth))
    with raises(DataError, key="data.schema", mentions=str(MAX_DEPTH)):
        DataSchema.read(file)


@pytest.mark.parametrize("text", ['{"name": "job"}', f"x = {nested(5000)}"], ids=["json", "deep"])
def test_server_refuses_a_job_that_is_not_toml(tmp_path, text):
    with raises(DeployError, code="invalid_toml"):
        prepare_job(tmp_path, text)
