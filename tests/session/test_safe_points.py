"""A ``finally`` block is recognized wherever it stands, and nothing else is taken for one."""

import sys
from contextlib import nullcontext
from textwrap import indent

import pytest

from gradientmail.runtime.safe_points import cleans_up

AROUND = [
    "if True:",
    "with nullcontext():",
    "with nullcontext(): pass",
    "try: 1 / 0\nexcept ArithmeticError:",
    "try: return 1 / 0\nexcept ArithmeticError: pass",
    "while look(False):",
]
INSIDE = [
    "return look(False)",
    "try: look(False)\nfinally: look(True)\nreturn look(False)",
    "try: return look(False)\nexcept KeyError: pass\nfinally: look(True)",
]


@pytest.mark.parametrize("around", AROUND)
@pytest.mark.parametrize("inside", INSIDE)
def test_only_finally_blocks_count_as_cleanup(around, inside):
    def look(wanted):
        assert cleans_up(sys._getframe(), base) == wanted
        return True

    base, names = sys._getframe().f_code, {"look": look, "nullcontext": nullcontext}
    inside = indent(inside, " " * around.endswith(":"))
    exec("def load():\n" + indent(f"{around}\n{inside}", " "), names)
    assert names["load"]()
