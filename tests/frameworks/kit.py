"""What the tests of all frameworks share."""

import ml_dtypes
import numpy as np

import gradientmail as gm

DTYPES = {"F32": np.float32, "F16": np.float16, "BF16": ml_dtypes.bfloat16}
QUICK = gm.DiLoCo(4, 2, overlap_steps=1, flush_on_close=True)
"""Commits arrive one step late at most, so that steps are carried over."""
NEVER = gm.DiLoCo(10**6, 1)

X = np.random.default_rng(0).normal(size=(160, 4)).astype(np.float32) + 1
Y = X.sum(1, keepdims=True)


def of_kind(events, kind):
    return [event for event in events if isinstance(event, kind)]


def same(arrays, other):
    return all(np.array_equal(x, y) for x, y in zip(arrays, other, strict=True))
