"""The assertions of the contract suite are to show values too."""

import pytest

pytest.register_assert_rewrite("tests.backend.contract")
