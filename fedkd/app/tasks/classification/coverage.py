"""Apply the coverage check to a simulated federation."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from fedkd.app.scenario.config import Scenario
from fedkd.data.coverage.findings import REFERENCE
from fedkd.data.coverage.tables import UNDECLARED
from fedkd.data.federation import Federation
from fedkd.data.types import concat_inputs
from fedkd.errors import Notice
from fedkd.models import ModelConfig
from fedkd.models.coverage import TextUse, check_coverage


def check_federation(
    scenario: Scenario, data: Federation, teachers: Sequence[ModelConfig], student: ModelConfig
) -> list[Notice]:
    """Check the sites, and any separate transfer set and server data.

    Args:
        scenario: The scenario, which tells where the datasets come from.
        data: The datasets of one seed.
        teachers: The teacher of each client.
        student: The student's settings.
    """
    own_student = student if scenario.plan.has_student else None
    public = data.transfer.inputs[: len(data.transfer) - data.num_augmented]
    if data.is_sampled:  # Placeholders say nothing about the data.
        public = concat_inputs(client.train.inputs for client in data.clients)
        if not public:
            return []
    others = {}
    if not data.is_sampled and (scenario.plan.data.transfer.source or not data.sites):
        others[REFERENCE] = public
    if data.server is not None and scenario.server is not None and scenario.server.source:
        others["the server's data"] = data.server.train.inputs
    notices = check_coverage(
        public.summarize(),
        {name: samples.inputs for name, samples in data.sites.items()},
        labels={name: samples.label for name, samples in data.sites.items()},
        others=others,
        texts=() if data.is_sampled else _text_uses(data, teachers, own_student, public.as_text()),
    )
    if data.has_drafted_schema:  # Some test rows exceed the training sets' ranges by chance.
        return [notice for notice in notices if notice.code != UNDECLARED.code]
    return notices


def _text_uses(
    data: Federation,
    teachers: Sequence[ModelConfig],
    student: ModelConfig | None,
    public: Sequence[str],
) -> Iterator[TextUse]:
    """Yield each distinct teacher with the pooled texts of its clients, and the student."""
    groups: dict[str, tuple[ModelConfig, list[str]]] = {}
    for client, teacher in zip(data.clients, teachers, strict=True):
        groups.setdefault(repr(teacher), (teacher, []))[1].extend(client.train.text)
    for teacher, private in groups.values():
        yield TextUse("teacher", teacher, private, public)
    test = [text for client in data.clients for text in client.test.text]
    if student is not None:
        yield TextUse("student", student, public, test)
