"""Read or regenerate the public datasets of an approved run.

The *transfer set* has the samples that teachers predict for the student, and the public *test set*
is for scoring. A synthetic transfer set is not sent as samples. The server sends a *generator*,
fitted to the clients' summed statistics, from which each client draws the same samples with the
run's seed. The job's *template* fixes their input type and schema beforehand.
"""

from functools import lru_cache
from pathlib import Path

from fedkd._utils.files import atomic_open
from fedkd.cache.memory import SizedCache
from fedkd.data.samples import Samples
from fedkd.data.types.base import Inputs
from fedkd.data.types.storage import fingerprint
from fedkd.errors import PolicyError, ReleaseError
from fedkd.federation.client_config import ClientConfig
from fedkd.federation.protocol.fields import GENERATOR_FIELD
from fedkd.federation.releases.drawn_queries import Template
from fedkd.federation.run_directory import GENERATOR_FILE, TEMPLATE_FILE
from fedkd.generators import load_generator

PUBLIC_SETS = ("transfer", "test")
_load_generator = lru_cache(maxsize=1)(load_generator)  # All simulated clients get the same one.


def public_inputs(folder: Path, config: ClientConfig, name: str) -> Inputs:
    """Return the public "transfer" or "test" inputs."""
    return _public_set(folder, config, name)[0]


def query_rows(folder: Path, config: ClientConfig, rows: range) -> Inputs:
    """Return a part of the transfer set, as the same object for all clients of this process."""
    _, part = _select(public_inputs(folder, config, "transfer"), rows)
    return part


def public_fingerprint(folder: Path, config: ClientConfig, name: str) -> str:
    """Return the fingerprint of a public set."""
    return _public_set(folder, config, name)[1]


def read_template(folder: Path, config: ClientConfig) -> Template:
    """Return the input type and schema of a sampled transfer set."""
    return _load_template(*_cache_key(folder, config, TEMPLATE_FILE))


def accept_generator(folder: Path, config: ClientConfig, data: bytes) -> None:
    """Validate and store the generator that a request carries. Each run accepts only one.

    A second one would get predictions for more samples than the operator approved.

    Raises:
        PolicyError: If the run has no synthetic transfer set, or already has another generator.
        ReleaseError: If the generator is invalid, too large or for other inputs or classes.
    """
    sampling = config.sampling
    if sampling is None or not sampling.statistic:
        raise PolicyError("The approved job has no synthetic transfer set.", key=GENERATOR_FIELD)
    file = folder / GENERATOR_FILE
    if not file.is_file():
        template = read_template(folder, config)
        generator = _load_generator(data)
        template.check(generator, sampling.statistic, len(config.class_names))
        template.check_dim(generator, sampling.encoder or config.teacher)
        with atomic_open(file) as stream:
            stream.write(data)
    if file.read_bytes() != data:
        message = "This client accepts one generator per job and seed."
        raise PolicyError(message, code="second_generator", hint="Submit a new job.")


def _public_set(folder: Path, config: ClientConfig, name: str) -> tuple[Inputs, str]:
    """Return a public set and its fingerprint."""
    if name not in PUBLIC_SETS:
        raise ReleaseError("$key must be 'transfer' or 'test', not $value.", key="set", value=name)
    sampling = config.sampling
    if name == "test" or sampling is None:
        return _load(*_cache_key(folder, config, f"{name}.jsonl"))
    file = folder / GENERATOR_FILE
    if sampling.statistic and not file.is_file():
        raise ReleaseError("This client has not received the generator yet.", key=GENERATOR_FIELD)
    data = file.read_bytes() if sampling.statistic else None
    template = _cache_key(folder, config, TEMPLATE_FILE)
    return _regenerate(template, data, len(config.class_names), sampling.num_samples, config.seed)


def _cache_key(folder: Path, config: ClientConfig, file_name: str) -> tuple[Path, int]:
    """Return the path and modification time of a public file."""
    path = (folder / config.public_dir).resolve() / file_name
    return path, path.stat().st_mtime_ns


@lru_cache(maxsize=4)  # All simulated clients of a seed draw the same samples.
def _regenerate(
    template_key: tuple[Path, int], data: bytes | None, num_classes: int, size: int, seed: int
) -> tuple[Inputs, str]:
    template = Template.read(template_key[0].parent)
    generator = template.schema_generator(num_classes) if data is None else _load_generator(data)
    return template.draw(generator, size, seed)


def _select_rows(inputs: Inputs, rows: range) -> tuple[Inputs, Inputs]:
    """Return the whole too, so that no other object can get its ID while that is a key."""
    return inputs, inputs if len(rows) == len(inputs) else inputs[rows.start : rows.stop]


_select = SizedCache(_select_rows, lambda _: 1, 2, key=lambda inputs, rows: (id(inputs), rows))


@lru_cache(maxsize=8)
def _load(path: Path, mtime: int) -> tuple[Inputs, str]:
    inputs = Samples.read(path).inputs
    return inputs, fingerprint(inputs)


@lru_cache(maxsize=8)
def _load_template(path: Path, mtime: int) -> Template:
    return Template.read(path.parent)
