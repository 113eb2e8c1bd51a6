"""The tests that every backend passes.

Subclass ``BackendContract`` under a name that pytest collects, and give it the backend and its
models::

    class TestMyBackend(BackendContract):
        def make_backend(self):
            return MyBackend()

        def make_model(self, tensors):
            model = MyModel()
            for name, (dtype, values) in tensors.items():  # "F32", "F16", "BF16"; numpy fp32
                model.add(name, my_array(values).astype(dtype))
            return model

        def read_model(self, model):
            return {name: to_numpy_fp32(array) for name, array in model.items()}

A test may call ``make_backend`` many times. The method may return the same instance each time.
Encoded and decoded bytes are compared with reference tables of the formats, so all backends that
pass write the same bytes.
"""

from tests.backend.contract.arithmetic import BackendArithmetic
from tests.backend.contract.formats import BackendFormats
from tests.backend.contract.limits import BackendRange
from tests.backend.contract.parameters import BackendParameters
from tests.backend.contract.sums import BackendSums

from gradientmail.backend.base import Backend


class BackendContract(
    BackendFormats, BackendArithmetic, BackendSums, BackendRange, BackendParameters
):
    """Tests of the guarantees that ``gradientmail.backend.base`` states."""

    def test_is_a_backend(self) -> None:
        """The backend subclasses ``Backend`` and has a name, which appears in events and errors."""
        backend = self.make_backend()
        assert isinstance(backend, Backend)
        assert isinstance(backend.name, str)
        assert backend.name
