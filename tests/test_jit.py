"""Compiled functions, where they can be kept and where they cannot."""

from __future__ import annotations

import math

from fedkd._utils.jit import jit_compile

SOURCE = """
def share(part, whole):
    return part / whole
"""


def test_a_function_whose_machine_code_can_be_kept_nowhere_is_compiled_all_the_same():
    names: dict[str, object] = {}
    exec(compile(SOURCE, "in no folder", "exec"), names)
    share = jit_compile(names["share"])
    assert share(1.0, 4.0) == 0.25
    assert share(1.0, 0.0) == math.inf, "divides as numpy does"
