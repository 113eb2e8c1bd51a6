"""Runs in the folder ``run`` whose records and leases are made up. They have no payloads."""

import asyncio
import time
from pathlib import Path

import numpy as np

import gradientmail as gm
from gradientmail.core.exchange import layout
from gradientmail.core.exchange.records import Beat, Estimates, Ref
from gradientmail.features.metrics.evaluations import Evaluation, EvaluationLog
from gradientmail.node.records import ExtendedManifest, ExtendedParticipant, ExtendedRound

STEPS = 10
BATCH = 8
"""A learner makes so many steps in a round, of so many samples."""


def plant(key, data):
    path = Path("run", key)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)


def lease(learner, *, ago=1.0, joined_ago=1e6, every=None):
    now = time.time()
    beat = Beat(at=now - ago, since=now - joined_ago, every=every)
    plant(layout.beat_key(learner, 1), beat.to_bytes())


def evaluate(values, name="eval_loss", ago=0.0, model="commit"):
    """Store the evaluations ``{round: value}`` of the learner ``a`` as one batch."""
    run_id = ExtendedManifest.from_bytes(Path("run", layout.MANIFEST).read_bytes()).run_id
    found = [Evaluation(name, x, "a", n, time.time() - ago, model) for n, x in values.items()]
    asyncio.run(EvaluationLog(gm.FilesystemMailbox("run"), run_id).append(found))


def history(
    rounds=40,
    *,
    live="ab",
    ago=lambda back: 1 + 10 * back,
    learners=lambda number: "ab",
    steps=lambda learner: STEPS,
    loss=lambda number: 3 - number / 100,
    cosine=lambda number: 0.1,
    step_seconds=1.0,
    total=None,
    fragments=2,
    made=lambda number: number + 1,
    older_models=1,
    **members,
):
    """Make a run. ``ago(n)`` is the age of the commit n before the newest."""
    model = {name: np.zeros(3, np.float32) for name in "vwabcdefghijklmnopqrstux"[:fragments]}
    algorithm = gm.DiLoCo(fragments * STEPS, fragments, delta_dtype="F16", total_samples=total)
    gm.Session(model, "run", algorithm=algorithm).close()
    manifest = Path("run/manifest.json")
    text = manifest.read_text().replace('"older_models":1', f'"older_models":{older_models}')
    manifest.write_text(text)
    now = time.time()
    samples = 0
    for number in range(rounds):
        ref = Ref(layout.round_blob_key(number, "0" * 64, layout.RAW_EXT), "0" * 64, 100)
        metrics = (("accuracy", 0.5), ("loss", loss(number)))
        parts = [(name, made(number) * steps(name), steps(name)) for name in learners(number)]
        samples += sum(BATCH * count for _, _, count in parts)
        usual = {"rejected": (), "quorum_seconds": 9.0, "grace_seconds": 0.5}
        record = ExtendedRound(
            round=number,
            step=(number + 1) * STEPS,
            fragment=number % fragments,
            version=number // fragments + 1,
            participants=tuple(
                ExtendedParticipant(*x, BATCH * x[2], 1.0, metrics=metrics) for x in parts
            ),
            cosine=cosine(number),
            theta=ref,
            outer=ref,
            update=None,
            estimates=Estimates(step_seconds, 9.0, 0.5),
            closed_at=now - ago(rounds - 1 - number),
            samples=samples,
            **(usual | members),
        )
        plant(record.key, record.to_bytes())
    plant(layout.claim_key(rounds, 1), b'{"learner":"a"}')
    for learner in live:
        lease(learner)
