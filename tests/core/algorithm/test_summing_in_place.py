"""The aggregator sums the deltas of a float32 tensor without a buffer for the sum."""

from tests.features.timing.test_period import Fleet, link

from gradientmail.core.algorithm.tensor_deltas import TensorDeltas


def test_float32_deltas_are_summed_in_the_new_parameters(monkeypatch):
    summed = []
    taken = []
    plain_sum = TensorDeltas.sum

    def watched_sum(deltas, factors):
        take = deltas._take
        deltas._take = lambda nbytes: taken.append(nbytes) or take(nbytes)
        summed.append(deltas.learners)
        return plain_sum(deltas, factors)

    monkeypatch.setattr(TensorDeltas, "sum", watched_sum)
    Fleet(link(), link()).run(40)
    assert 2 in summed
    assert not taken
