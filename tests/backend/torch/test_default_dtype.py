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

    backend = TorchBackend()
    exact = [0.0, 0.5, -0.5, 1.0, -1.5, 2.0, -3.0, 4.0, 6.0, -6.0]
    x = torch.tensor(exact, dtype=torch.float32)
    for dtype, stored, size, scale in (
        ("F4", torch.uint8, 16, torch.zeros(1, dtype=torch.uint8)),
        ("F8_E4M3", torch.float8_e4m3fn, 10, torch.zeros((), dtype=torch.float32)),
    ):
        data, back = torch.zeros(size, dtype=stored), torch.empty(10, dtype=torch.float32)
        backend.encode(x, dtype, data, scale)
        backend.decode(data, dtype, scale, back)
        assert back.tolist() == exact, (dtype, back)
    out = torch.empty(10, dtype=torch.float32)
    backend.combine([(0.5, x), (1.0, x)], out)
    assert out.tolist() == [1.5 * value for value in exact]
    assert backend.sum_of_squares(x) == sum(value**2 for value in exact)
"""


@pytest.mark.parametrize("default", ["bfloat16", "float16", "float64"])
@pytest.mark.one_case
def test_arithmetic_is_fp32_whatever_the_default_dtype_is(default) -> None:
    """``torch.set_default_dtype(torch.bfloat16)`` before the first session is common."""
    output_of(textwrap.dedent(PROGRAM).format(default=default))
