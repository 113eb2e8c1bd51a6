"""Options and events that a release pickled, for example into a checkpoint, still load."""

import pickle

import pytest
from tests.promises.interface import RELEASES
from tests.promises.values import values
from tests.recordings import GOLDEN


@pytest.mark.parametrize("release", RELEASES)
def test_fields_that_were_added_later_get_their_defaults(release):
    loaded = pickle.loads((GOLDEN / f"version-{release}" / "values.pickle").read_bytes())
    assert len(loaded) >= 4
    assert loaded == list(values())[: len(loaded)]


def test_fields_that_are_stored_keep_their_values():
    assert pickle.loads(pickle.dumps(list(values()))) == list(values())
