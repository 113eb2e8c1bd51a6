"""Each run that a release has stored exports the same bytes, verifies, and trains on."""

import json
import shutil
import time

import pytest
import torch
from tests.promises.exports import digest_of, exported
from tests.promises.interface import RELEASES
from tests.recordings import GOLDEN
from tests.sizes import full_size

import gradientmail as gm
from gradientmail.commands import main
from gradientmail.utils.formats import FORMAT

DIGESTS = {
    (file.parent / run).resolve(): digest
    for file in sorted(GOLDEN.glob("*/exports.json"))
    for run, digest in json.loads(file.read_text("utf-8")).items()
}
QUICK = [
    GOLDEN / "bf16-f4-zstd",
    GOLDEN / "version-0.9.0/loops/shard-finished/run",
    GOLDEN / "version-0.9.0/auto-cut/run",
    *(GOLDEN / f"version-{release}/no-options/run" for release in RELEASES[1::2]),
]
OVER = ("finished", "sealed")


def model_of(run):
    """A module with the run's tensors, under their names."""
    manifest = json.loads((run / "manifest.json").read_bytes())
    buffers = manifest.get("averaged", ())
    frozen = dict(manifest.get("untrained", ()))
    model = torch.nn.Module()
    for name, tensor in exported(run).items():
        *path, own = name.split(".")
        module = model
        for part in path:
            if part not in module._modules:
                module.add_module(part, torch.nn.Module())
            module = module._modules[part]
        if name in buffers:
            module.register_buffer(own, torch.zeros_like(tensor))
        elif name in frozen:
            module.register_parameter(own, torch.nn.Parameter(tensor, requires_grad=False))
        else:
            module.register_parameter(own, torch.nn.Parameter(torch.zeros_like(tensor)))
    return model, "average" if buffers else "local"


def verified(run, capsys):
    capsys.readouterr()
    assert main(["verify", str(run), "--json"]) == 0
    return json.loads(capsys.readouterr().out)


def test_every_release_has_recorded_runs():
    assert {f"version-{release}" for release in RELEASES} <= {
        run.relative_to(GOLDEN).parts[0] for run in DIGESTS
    }


@pytest.mark.parametrize(
    "recorded",
    [*QUICK, *full_size(*(run for run in DIGESTS if run not in QUICK))],
    ids=lambda run: run.relative_to(GOLDEN).as_posix(),
)
def test_a_recorded_run_exports_the_same_bytes_verifies_and_trains_on(recorded, tmp_path, capsys):
    run = shutil.copytree(recorded, tmp_path / "run")
    assert digest_of(exported(run)) == DIGESTS[recorded]
    before = verified(run, capsys)
    options = json.loads((run / "manifest.json").read_bytes())["algorithm"]
    is_published = "format" not in gm.DiLoCo.from_json(options).to_json()
    is_earlier = options.get("format") != FORMAT and not is_published
    assert not is_earlier or before["recomputed"] + before["consistent"] == 0
    assert (before["earlier"] > 0) == (before["rounds"] > 0 and is_earlier)

    model, buffers = model_of(run)
    with gm.Session(
        model, run, buffers=buffers, restart=True, poll_interval=0.02, lease_timeout=2
    ) as session:
        assert session.stopping == any(word in str(recorded) for word in OVER)
        joined_at = session.rounds_seen
        while not session.stopping and session.rounds_seen < joined_at + 2:
            with torch.no_grad():
                for parameter in model.parameters():
                    if parameter.requires_grad:
                        parameter.mul_(0.99).add_(0.01)
            session.step(samples=1)
            if session.algorithm.overlap_steps is None:
                time.sleep(0.002)
    has_trained = session.rounds_seen > joined_at
    assert has_trained != any(word in str(recorded) for word in OVER)
    assert (digest_of(exported(run)) != DIGESTS[recorded]) == has_trained
    verified(run, capsys)
