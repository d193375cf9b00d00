"""List a job's settings and public data: all of them, their changes, or a summary."""

import json
from collections.abc import Iterator

from fedkd.app.deploy.approval.schema import job_schema, schema_terms
from fedkd.cache.keys import digest
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice
from fedkd.federation.protocol.job import Job
from fedkd.results.stored_settings import flatten_keys

# Each client takes its teacher from client.toml, so listing the job's would mislead.
_UNUSED_KEYS = ("teacher.", "topics.teacher.")


def summarize_terms(job: Job) -> Iterator[str]:
    """Say who takes part and what the job reads, in a few lines whatever its size."""
    public = job.public[min(job.public)]
    schema = job_schema(job)
    yield "The job:"
    for title, names in (
        ("participants", job.clients),
        ("classes", public.class_names),
        ("columns", schema.names if schema else ()),
    ):
        if names:
            text = f"  {title} ({len(names):,}): {format_truncated(names)}"
            yield Notice(text, code="summary", title=title, count=len(names))
    if public.transfer:
        yield f"  public samples: {len(public.transfer):,}"
    yield "  To read all its settings and any schema before you consent, add --full."


def describe_changes(job: Job, previous: Job | None) -> Iterator[str]:
    """List the settings and public datasets that differ from ``previous``, or all of them."""
    new = _terms(job)
    old = _terms(previous) if previous else {}
    keys = [key for key in new | old if new.get(key) != old.get(key)]
    since = f"Changes since approved job {previous.id}" if previous else "Settings"
    yield f"{since}:{'' if keys else ' none'}"
    for key in keys:
        before = f"{old.get(key, 'not set')} -> " if previous else ""
        yield Notice(f"  {key}: {before}{new.get(key, 'not set')}", code="change", key=key)


def _terms(job: Job) -> dict[str, str]:
    terms = {
        key: json.dumps(value, ensure_ascii=False)
        for key, value in flatten_keys(job.scenario)
        if not key.startswith(_UNUSED_KEYS)
    }
    terms["participants"] = ", ".join(job.clients)
    if table := job_schema(job):
        terms.update(schema_terms(table))
        if terms.get("data.input_columns") == json.dumps(table.names, ensure_ascii=False):
            del terms["data.input_columns"]  # The schema's terms name them all.
    for seed, public in job.public.items():
        schema = public.transfer.schema
        if schema and not table:
            terms["input schema"] = json.dumps(schema, ensure_ascii=False)
        for name, value in public.model_dump(exclude_defaults=True).items():
            is_long = isinstance(value, tuple | str) and name != "class_names"
            terms[f"seed {seed} {name}"] = (
                f"{len(getattr(public, name))} rows, hash {digest(value)[:16]}"
                if is_long
                else json.dumps(value, ensure_ascii=False)
            )
    return terms
