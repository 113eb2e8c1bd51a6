"""The tests that every backend passes. Needs pytest and numpy.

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
pass write the same bytes. To see the values in a failed assertion, call
``pytest.register_assert_rewrite("gradientmail.testing")`` in ``conftest.py``.
"""

from gradientmail.backend.base import Backend
from gradientmail.testing.backend_arithmetic import BackendArithmetic
from gradientmail.testing.backend_formats import BackendFormats
from gradientmail.testing.backend_parameters import BackendParameters
from gradientmail.testing.backend_range import BackendRange
from gradientmail.testing.backend_sums import BackendSums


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
