"""One client puts markup into each string of its real replies, and nobody may be shown it."""

import json
import shutil

import pytest
from flwr.app import ConfigRecord, RecordDict
from flwr.clientapp import ClientApp

from clients.app import app
from fedkd.app.deploy.students.download_checks import check_student
from fedkd.app.report.terminal.ledger import print_ledger
from fedkd.app.run.task_type import get_task
from fedkd.errors import ReleaseError
from fedkd.federation._flower.serde import decode_content, encode_content
from fedkd.federation.privacy.ledger_comparison import compare_ledgers
from fedkd.federation.privacy.mechanisms.base import Mechanism
from fedkd.federation.protocol.messages import (
    Failure,
    parse_release,
    refusal_content,
    release_content,
)
from fedkd.federation.protocol.release import PrivacyCost, Release
from fedkd.topics.config import VocabularyConfig
from fedkd.topics.data.vocabulary import select_vocabulary
from fedkd.topics.data.words import Documents
from server import requests
from server.outages import failure_reasons
from tests.end_to_end.small import brief, run
from tests.errors import codes, raises
from tests.server.clients import dispatcher, step_request
from tests.wire import expand

MARKUP = "<img/src=EVIL>[EVIL](x)[/EVIL]"
CONTROL = "\a\x1b[2J\n\n## EVIL\u202e"


def assert_inert(text):
    for active in ("<img", "](x)", "[/EVIL]", "\a", "\x1b", "\n## EVIL", "\u202e"):
        assert active not in text


def mutations(value, text, path=()):
    """Yield the path of each name and scalar, also inside JSON, and a copy with ``text`` there."""
    if isinstance(value, dict):
        for name, item in value.items():
            renamed = {text if key == name else key: other for key, other in value.items()}
            yield (*path, name, "name"), renamed
            for place, changed in mutations(item, text, (*path, name)):
                yield place, value | {name: changed}
    elif isinstance(value, str) and value.startswith("{"):
        defaults = {"mechanism": "none"} if path[-1] == "privacy_cost" else {}
        for place, changed in mutations(defaults | json.loads(value), text, path):
            yield place, json.dumps(changed)
    else:
        yield path, f"{value} {text}"


class Injector(ClientApp):
    """Client 1 changes one string per attempt, until it has tried all that its replies have."""

    def __init__(self):
        super().__init__()
        self.seen = set()
        self.sent = set()

    def __call__(self, message, context):
        reply = app(message, context)
        if context.node_config["partition-id"] != 1:
            return reply
        content = expand(decode_content(encode_content(reply.content)))
        candidates = {}
        for name, record in content.items():
            for text in (CONTROL, MARKUP):
                for path, fields in mutations(dict(record), text, (name,)):
                    if isinstance(record, ConfigRecord) or path[-1] == "name":
                        candidates[path, text] = {**content, name: type(record)(fields)}
        self.seen |= candidates.keys()
        for key, records in candidates.items():
            if key not in self.sent:
                self.sent.add(key)
                reply.content = RecordDict(records)
                break
        return reply


@pytest.mark.slow
@pytest.mark.parametrize("privacy", [{}, {"secure_aggregation": True, "epsilon": 8.0}])
@pytest.mark.usefixtures("few_test_texts")
def test_no_string_of_a_reply_reaches_a_card_report_or_terminal(
    privacy, tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(requests, "BACKOFF_SECONDS", 0)
    settings = {"output_dir": str(tmp_path), "max_retries": 100, "chunk_size": 50}
    scenario = brief(tmp_path, privacy=privacy, run=settings, method=[{"name": "cross-entropy"}])
    client = Injector()
    folder = run(scenario, client_app=client)
    assert client.sent == client.seen
    assert (("release.metadata", "privacy_cost", "mechanism"), MARKUP) in client.sent
    get_task(scenario).write_report(folder.root.parent)
    for pattern in ("README.md", "report.html", "summary.json"):
        files = list(tmp_path.rglob(pattern))
        assert files and not any("EVIL" in file.read_text() for file in files), pattern
    check_student(shutil.copytree(folder.root / "student", tmp_path / "copy"), None)
    for index in range(4):  # The coordinator of a deployment only has its own ledger.
        (folder.client(index) / "ledger.jsonl").unlink()
    print_ledger(compare_ledgers(folder.root), entries=True)
    assert_inert("".join([*capsys.readouterr(), *failure_reasons(folder)]))


TRUST = {"num_honest": 3, "num_colluding": 1, "min_survivors": 4}


@pytest.mark.parametrize(
    "cost",
    [
        *map(PrivacyCost, (MARKUP, CONTROL, "none\n", "a | b", "www.evil.example", "_a_")),
        PrivacyCost(parameters=TRUST | {"num_colluding": MARKUP}),
        PrivacyCost(parameters={"num_honest": 3}),
        PrivacyCost(parameters={"epsilon_unmasked": 10**400}),
        PrivacyCost(parameters={"note": "\ud800"}),
    ],
)
def test_cost_that_could_spoil_a_model_card_is_rejected(cost):
    def receive(sent):
        release = Release("probabilities", {}, "t", "l", (0, 1), privacy_cost=sent)
        return parse_release(release_content(release, "id"), "id").privacy_cost

    assert receive(PrivacyCost("dp-sgd", TRUST)) == PrivacyCost("dp-sgd", TRUST)
    with raises(ReleaseError, key="privacy_cost"):
        receive(cost)


def test_mechanism_whose_name_the_server_would_reject_cannot_be_configured():
    assert Mechanism(name="my_noise-2")
    with pytest.raises(ValueError, match="my noise"):
        Mechanism(name="my noise")


def test_refusal_is_inert_in_the_terminal_and_absent_from_warnings(tmp_path):
    text = MARKUP + CONTROL
    refusal = Failure(text, "BudgetError", text, text, text)
    server = dispatcher(tmp_path, lambda *_: refusal_content(refusal))
    server.send([step_request("a", "bias", "bias/a")], lambda *_: None)
    assert codes(server.folder.warnings()) == ["budget_exhausted"]
    assert "EVIL" not in "".join(server.folder.warnings())
    (reason,) = failure_reasons(server.folder)
    assert "EVIL" in reason
    assert_inert(reason)


def test_words_with_markup_stay_out_of_the_topic_vocabulary():
    honest = [*(f"word{index}" for index in range(60)), "c++", "किताब", "a\u200cb"]
    counts = dict.fromkeys([*honest, MARKUP, r"$\x$", "a\u202eb", "http://x"], 50)
    vocabulary = select_vocabulary(counts, 100, Documents([], []), VocabularyConfig())
    assert set(vocabulary.words) == set(honest)
