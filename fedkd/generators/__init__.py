"""Generators of synthetic transfer sets, fitted to additive statistics of private data.

A :class:`GeneratorKind` is planned from public facts. Each client calls its ``compute``, the server
calls ``fit`` on the (noisy) sum, and everyone calls ``sample`` on the resulting :class:`Generator`.

Start at :mod:`.base` for these interfaces. :mod:`.tables`, :mod:`.texts` and :mod:`.embeddings`
implement them for different inputs.
"""

from fedkd.generators.base import SENSITIVITY, Generator, GeneratorKind, PublicFacts
from fedkd.generators.embeddings import EmbeddingGenerator, EmbeddingKind
from fedkd.generators.hashed_texts import HashedTextGenerator, HashedTextKind
from fedkd.generators.perturbation import Perturbation
from fedkd.generators.registry import GENERATORS, MAX_GENERATOR_BYTES, load_generator
from fedkd.generators.tables import TableGenerator, TableKind, schema_generator
from fedkd.generators.texts import TextGenerator, TextKind
from fedkd.generators.word_sketch import WordSketch

__all__ = [
    "GENERATORS",
    "MAX_GENERATOR_BYTES",
    "SENSITIVITY",
    "EmbeddingGenerator",
    "EmbeddingKind",
    "Generator",
    "GeneratorKind",
    "HashedTextGenerator",
    "HashedTextKind",
    "Perturbation",
    "PublicFacts",
    "TableGenerator",
    "TableKind",
    "TextGenerator",
    "TextKind",
    "WordSketch",
    "load_generator",
    "schema_generator",
]
