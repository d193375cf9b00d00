"""Every request field that a client reads must be classified."""

import ast
from pathlib import Path

import pytest

import clients
from fedkd.errors import ReleaseError
from fedkd.federation.protocol.messages import parse_request, request_content
from fedkd.federation.protocol.request_fields import REQUEST_FIELDS, TERM_SETTINGS, CheckedFields
from tests.errors import raises

ROOT = Path(clients.__file__).parent
# Keys that are not literals, with the fields that they can stand for.
COMPUTED_KEYS = {
    ("app.py", "ROUND"): ["round_number"],
    ("simulation/app.py", "ROUND"): ["round_number"],
    ("step_runner.py", "ROUND"): ["round_number"],
    ("step_runner.py", "key"): ["inputs", "history"],
    ("app.py", "GENERATOR_FIELD"): ["generator"],
    ("received_student.py", "GENERATOR_FIELD"): ["generator"],
    ("secure_aggregation.py", "step"): ["participants", "survivors"],
    ("teachers/masked_predictions.py", "key"): ["weights", "prior_strength"],
    ("refusals.py", "ROUND"): ["round_number"],
    # A statistic's parameters and their digests, which are pinned on first use.
    ("statistic_requests.py", "key"): [],
    ("statistic_requests.py", "name"): [],
}


def client_sources() -> dict[str, str]:
    """Return the client's modules by path."""
    return {file.relative_to(ROOT).as_posix(): file.read_text() for file in ROOT.rglob("*.py")}


def lookups(source: str):
    """Yield the mapping and key of each ``mapping[key]``, ``.get(key)`` and ``key in mapping``."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case (
                ast.Subscript(value=mapping, slice=key)
                | ast.Call(func=ast.Attribute(value=mapping, attr="get" | "pop"), args=[key, *_])
                | ast.Compare(left=key, ops=[ast.In() | ast.NotIn()], comparators=[mapping])
            ):
                yield ast.unparse(mapping), key


def read_fields(sources: dict[str, str], mappings: tuple[str, ...]) -> set[str]:
    names = set()
    for origin, source in sources.items():
        for mapping, key in lookups(source):
            if mapping in mappings and isinstance(key, ast.Constant):
                names.add(key.value)
            elif mapping in mappings:
                text = ast.unparse(key)
                names.update(COMPUTED_KEYS.get((origin, text), [f"{text} in {origin}"]))
    return names


def test_inventory_lists_exactly_the_fields_that_clients_read():
    assert read_fields(client_sources(), ("fields",)) == set(REQUEST_FIELDS)


def test_inventory_lists_the_settings_of_secure_aggregation_terms():
    mappings = "settings", "terms.settings", "session.terms.settings", "self.terms.settings"
    assert read_fields(client_sources(), mappings) <= set(TERM_SETTINGS)


def test_parameters_of_other_statistics_cannot_be_bytes():
    with raises(ReleaseError, code="invalid_field"):
        CheckedFields({"word": b"great"})


def test_stray_bytes_are_refused_when_a_request_is_parsed():
    with raises(ReleaseError, code="invalid_field"):
        parse_request(request_content({"request_id": b"a"}))


def test_scan_finds_a_new_field_however_it_is_read():
    source = "fields['a'], fields.get('b', 0), 'c' in fields, fields[NEW]"
    assert read_fields({"x.py": source}, ("fields",)) == {"a", "b", "c", "NEW in x.py"}


def test_requests_cannot_escape_the_scan_under_another_name():
    for origin, source in client_sources().items():
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.arg) and node.annotation:
                assert ast.unparse(node.annotation) != "Fields" or node.arg == "fields", origin


@pytest.mark.parametrize(
    ("name", "value"),
    [("start", "x"), ("stop", 1e300), ("budget_share", ""), ("block", "AA=="), ("step", b"a")],
)
def test_field_of_the_wrong_type_is_a_protocol_error(name, value):
    with raises(ReleaseError, key=name, code="invalid_field"):
        CheckedFields({name: value})
