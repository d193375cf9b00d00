"""JIT compilation with Numba."""

import math

import pytest

from fedkd._utils.jit import jit_compile

SOURCE = """
def divide(a, b):
    return a / b
"""


@pytest.mark.slow
def test_jit_compile_works_without_a_cache_directory():
    names: dict[str, object] = {}
    exec(compile(SOURCE, "no source file", "exec"), names)
    divide = jit_compile(names["divide"])
    assert divide(1.0, 4.0) == 0.25
    assert divide(1.0, 0.0) == math.inf, "division by zero must follow NumPy semantics"
