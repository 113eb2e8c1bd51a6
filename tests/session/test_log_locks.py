"""``close`` does not wait for a lock whose owner was interrupted."""

import logging

import numpy as np

import gradientmail as gm


def test_a_signal_handler_that_interrupted_a_log_line_closes_and_loses_nothing(caplog):
    caplog.set_level(logging.DEBUG, "gradientmail")
    model, events = {"w": np.zeros(2, np.float32)}, []
    algorithm = gm.DiLoCo(20, 1, flush_on_close=True, outer_lr=1, outer_momentum=0)
    options = {"poll_interval": 0.01, "lease_every": 1, "lease_timeout": 20}
    callbacks = [gm.events.log_events, events.append]
    box = gm.MemoryMailbox()
    session = gm.Session(model, box, algorithm=algorithm, callbacks=callbacks, **options)
    model["w"] += 1
    session.step(samples=1)
    with caplog.handler.lock:
        session.close()
    assert model["w"].tolist() == [1, 1]
    assert sorted(caplog.messages) == sorted(map(str, events))
    assert caplog.messages[-1] == str(events[-1])
