"""The backend's results do not depend on the default dtype that a user sets before the import."""

import textwrap

import pytest
from tests.forked import output_of

PROGRAM = """
    import sys
    import torch

    for name in [name for name in sys.modules if name.startswith("gradientmail")]:
        del sys.modules[name]
    torch.set_default_dtype(torch.{default})
    from gradientmail.backend.torch import TorchBackend

    from gradientmail.arithmetic.agreement import Agreement, agreement_of

    assert agreement_of(lambda work: work(TorchBackend().device)) is Agreement.FULL
"""


@pytest.mark.parametrize("default", ["bfloat16", "float16", "float64"])
@pytest.mark.one_case
def test_arithmetic_is_fp32_whatever_the_default_dtype_is(default) -> None:
    """``torch.set_default_dtype(torch.bfloat16)`` before the first session is common."""
    output_of(textwrap.dedent(PROGRAM).format(default=default))
