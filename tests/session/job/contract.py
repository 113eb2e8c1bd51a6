"""What a job does in a run, whichever loop or trainer drives it.

To test a driver, subclass ``JobContract`` where its packages are installed, and define ``train``.
"""

import json
import math
import re
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file
from tests.session.job.faults import STORE_FAULTS, Unreliable, leave_quickly

import gradientmail as gm
from gradientmail.session import exit_status

RUN = "run"
EXAMPLES = 62
"""No batch size divides it, so that the drivers' ways of rounding matter."""
WAITING = {"sync_every": 1, "sync_warmup": 0, "fragments": 1, "overlap_steps": 0}
"""With these options, each step waits for its commit."""
FAULT_STEP = 12


@dataclass
class Script:
    """One start of a training script: its arguments, and what it has done.

    It trains on ``EXAMPLES`` examples, at a learning rate that falls linearly from ``rate`` to 0.
    """

    name: str = "first"
    """The folder into which it saves its model, and its node's name."""
    is_plain: bool = False
    """Whether it runs without GradientMail."""
    epochs: int = 3
    batch_size: int = 4
    rate: float = 0.01
    stops_after: int | None = None
    """It stops early after this many steps."""
    run_options: dict = field(default_factory=dict)
    mailbox: object = RUN
    fault: str | None = None
    """One of ``STORE_FAULTS`` for its ``Unreliable`` mailbox, "nan", "endless nan" or "none"."""
    node_options: dict = field(default_factory=dict)
    rates: list = field(default_factory=list)
    """The learning rate of each step."""
    events: list = field(default_factory=list)
    weights: np.ndarray | None = None
    """All trainable parameters after training."""

    @property
    def steps(self):
        return self.epochs * math.ceil(EXAMPLES / self.batch_size)

    @property
    def momentum(self):
        """With a fault, the optimizer has a state that a NaN stays in."""
        return 0.5 if self.fault else 0.0

    @property
    def options(self):
        """The options of its session."""
        return {
            "algorithm": gm.DiLoCo.auto(**self.run_options),
            "learner_id": self.name,
            "callbacks": [self.events.append],
            "poll_interval": 0.01,
            **self.node_options,
        }

    def note_step(self, rate):
        """A step at a rate of 0 trains nothing, and does not count."""
        if rate:
            self.rates.append(float(rate))
            if len(self.rates) == FAULT_STEP and self.fault in STORE_FAULTS:
                self.mailbox.strike(self.fault)

    @property
    def is_spoiled(self):
        """Whether the step that was noted last must get a NaN."""
        if self.fault == "endless nan":
            return len(self.rates) >= FAULT_STEP
        return self.fault == "nan" and len(self.rates) == FAULT_STEP

    @property
    def is_stopping(self):
        return len(self.rates) == self.stops_after

    def of_kind(self, kind):
        return [event for event in self.events if isinstance(event, kind)]

    def cautions(self):
        return [event.subject for event in self.of_kind(gm.events.JobCaution)]

    def stop_reasons(self):
        return [event.reason for event in self.of_kind(gm.events.Closed)]

    def saved_files(self):
        return [path for path in Path(self.name).rglob("*") if path.is_file()]


class JobContract:
    stored_samples = 216
    """The ``total_samples`` that version 0.8.0 stores with a batch size of 12."""
    stores_unit = True
    early_stop_reason = "early"
    """The ``Closed.reason`` that ``stops_after`` leads to."""

    has_optimizer = True
    """Whether the driver can reset the optimizer's state."""

    def train(self, script):
        """Run ``script`` as a node of its mailbox, and return its model's trainable arrays."""
        raise NotImplementedError

    @pytest.fixture(autouse=True)
    def _own_folder(self, tmp_path, monkeypatch):
        monkeypatch.chdir(tmp_path)

    def started(self, *arguments, **options):
        return self.finish(Script(*arguments, **options))

    def finish(self, script):
        Path(script.name).mkdir()
        exit_status.forget_all()  # each script stands for a process of its own
        script.weights = np.concatenate([np.ravel(array) for array in self.train(script)])
        return script

    def test_a_lone_node_makes_the_plain_scripts_steps_at_its_rates(self):
        plain = self.started("plain", is_plain=True)
        node = self.started()
        assert len(plain.rates) == plain.steps
        assert node.rates == pytest.approx(plain.rates, rel=1e-4)
        assert node.saved_files()
        assert node.cautions() == []
        assert node.stop_reasons() == ["finished"]

    def test_the_run_has_the_length_and_the_unit_of_the_last_release(self):
        self.started(batch_size=12, stops_after=2)
        manifest = json.loads(Path(RUN, "manifest.json").read_text())
        unit = {"count": "trainer", "step_samples": 12} if self.stores_unit else None
        assert manifest["algorithm"]["total_samples"] == self.stored_samples
        assert manifest.get("unit") == unit

    def test_after_an_early_stop_a_late_node_makes_the_remaining_steps_at_their_rates(self):
        """A trainer stops when the commits hold all samples, so the steps must wait for them."""
        first = self.started(stops_after=20, run_options=WAITING)
        late = self.started("late")
        planned = [first.rate * (1 - step / first.steps) for step in range(first.steps)]
        assert first.rates == pytest.approx(planned[:20], rel=1e-4)
        assert late.rates == pytest.approx(planned[20:], rel=1e-4)
        assert first.stop_reasons() == [self.early_stop_reason]
        assert first.of_kind(gm.events.RunUnfinished) == []
        assert late.stop_reasons() == ["finished"]
        assert "length" not in late.cautions()

    def test_a_finished_run_gives_the_same_job_its_model(self):
        first = self.started()
        restart = {"node_options": {"restart": True}}
        again = self.started("again", **restart)
        larger = self.started("larger", batch_size=8, **restart)
        scaled = self.started("scaled", batch_size=8, rate=0.02, **restart)
        for script in (again, larger, scaled):
            assert np.array_equal(script.weights, first.weights), script.name
            assert script.stop_reasons() == ["finished"], script.name

    def test_a_finished_run_refuses_another_job_before_that_saves_anything(self):
        self.started()
        longer = Script("longer", epochs=5)
        shorter = Script("shorter", epochs=2)
        faster = Script("faster", rate=0.03)
        for script in (longer, shorter, faster):
            with pytest.raises(gm.RunConfigMismatch, match="another job"):
                self.finish(script)
            assert script.saved_files() == [], script.name

    def test_an_unfinished_run_refuses_another_job_unless_that_states_its_change(self):
        self.started(stops_after=20)
        for script in (Script("longer", epochs=5), Script("faster", rate=0.03)):
            with pytest.raises(gm.RunConfigMismatch, match="another job") as raised:
                self.finish(script)
            assert script.saved_files() == [], script.name
        changes = re.findall(
            r'(?:"|--change )(\w+)', str(raised.value).partition("To continue the run")[2]
        )
        changed = self.started("changed", rate=0.03, node_options={"changes": changes})
        assert changed.stop_reasons() == ["finished"]

    def test_a_new_process_gets_a_finished_runs_model_only_as_a_restart(self):
        first = self.started()
        with pytest.raises(gm.RunConfigMismatch, match="is finished"):
            self.finish(edited := Script("edited"))
        assert edited.saved_files() == []
        again = self.started("again", node_options={"restart": True})
        assert np.array_equal(again.weights, first.weights)

    def failed(self, script):
        """Return the weights that the node of a failing job has saved in its file."""
        with pytest.raises(gm.TrainingIncomplete) as raised:
            self.finish(script)
        return np.sort(np.concatenate([*map(np.ravel, load_file(raised.value.path).values())]))

    @pytest.mark.parametrize("fault", STORE_FAULTS)
    def test_if_the_store_fails_for_good_the_job_fails_with_its_weights_in_a_file(
        self, fault, monkeypatch
    ):
        leave_quickly(monkeypatch)
        store = Unreliable()
        node_options = {"lease_timeout": 1.0}
        script = Script(mailbox=store, fault=fault, node_options=node_options)
        if fault in ("lost", "replaced"):  # so that the job cannot end before the node notices
            script.run_options = WAITING
        rescued = self.failed(script)
        assert np.isfinite(rescued).all()
        if fault in ("lost", "replaced"):
            return
        assert len(script.rates) == script.steps
        assert script.saved_files()
        assert script.stop_reasons() == ["incomplete"]
        whole = self.started("whole", fault="none", mailbox=gm.MemoryMailbox())
        part = self.started(
            "part", fault="none", mailbox=gm.MemoryMailbox(), stops_after=FAULT_STEP
        )
        to_whole, to_part = (np.linalg.norm(rescued - np.sort(s.weights)) for s in (whole, part))
        assert to_whole < to_part / 2
        store.recover()
        again = self.started("again", mailbox=store, fault="none")
        assert len(again.rates) >= script.steps - FAULT_STEP
        assert again.stop_reasons() in (["finished"], ["ended"])

    def test_a_nan_costs_only_its_step(self):
        if not self.has_optimizer:
            pytest.skip("this driver cannot reset the optimizer")
        script = self.started(fault="nan", run_options=WAITING)
        assert len(script.of_kind(gm.events.ParametersNotFinite)) == 1
        assert np.isfinite(script.weights).all()
        assert script.stop_reasons() in (["finished"], ["ended"])

    def test_endless_nans_fail_the_job_and_leave_the_run_open(self):
        script = Script(fault="endless nan", run_options=WAITING)
        assert np.isfinite(self.failed(script)).all()
        assert len(script.rates) < FAULT_STEP + 10
        again = self.started("again", fault="none")
        # Positions that the first node has left may need a batch of their own.
        assert len(again.rates) - (script.steps - FAULT_STEP + 1) in (0, 1)
        assert again.stop_reasons() == ["finished"]
