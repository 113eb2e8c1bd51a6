"""A real Jupyter kernel, to which a test sends cells as a notebook's page does."""

import contextlib
import os
import queue
import re
from collections import defaultdict

import pytest

jupyter_client = pytest.importorskip("jupyter_client")  # the oldest trainers come without it

PATIENCE = 240


class Kernel:
    """Runs in ``folder`` while its ``with`` block lasts."""

    def __init__(self, folder, environment=None):
        folder.mkdir(exist_ok=True)
        self._manager = jupyter_client.KernelManager(ip="127.0.0.1")
        own = {"IPYTHONDIR": str(folder / ".ipython"), "HF_DATASETS_CACHE": str(folder / ".cache")}
        self._manager.start_kernel(cwd=folder, env=os.environ | own | (environment or {}))
        self._client = self._manager.client()
        self._outputs = defaultdict(list)
        self._ended = set()

    def __enter__(self):
        self._client.start_channels()
        self._client.wait_for_ready(PATIENCE)
        return self

    def __exit__(self, *_):
        self.kill()
        self._client.stop_channels()

    def kill(self):
        if self._manager.has_kernel:
            self._manager.shutdown_kernel(now=True)

    def interrupt(self):
        self._manager.interrupt_kernel()

    def start(self, code):
        """Begin to run a cell, and return its id."""
        return self._client.execute(code, stop_on_error=False)

    def finish(self, cell):
        """Wait for a cell's end, and return its text."""
        while cell not in self._ended:
            self._receive(PATIENCE)
        return self.text(cell)

    def run(self, code):
        """Run a cell that must not fail, and return its text."""
        cell = self.start(code)
        text = self.finish(cell)
        assert not self.outputs(cell, "error"), text
        return text

    def has_ended(self, cell):
        self.outputs(cell)
        return cell in self._ended

    def outputs(self, cell, *kinds):
        """The contents of the messages that have appeared under a cell so far."""
        with contextlib.suppress(queue.Empty):
            while True:
                self._receive(0.05)
        return [content for kind, content in self._outputs[cell] if kind in kinds or not kinds]

    def text(self, cell):
        """What a cell has printed, raised and returned so far."""
        parts = []
        for content in self.outputs(cell, "stream", "error", "execute_result"):
            parts.append(content.get("text") or content.get("data", {}).get("text/plain", ""))
            parts += [f"{line}\n" for line in content.get("traceback", ())]
        return "".join(parts)

    def bar(self, cell):
        """The value and the total of the trainer's progress bar, as the cell has drawn it last."""
        drawn = self.outputs(cell, "display_data", "update_display_data")
        pages = "".join(content["data"].get("text/html", "") for content in drawn)
        bars = re.findall(r"<progress value='(\d+)' max='(\d+)'", pages)
        return tuple(map(int, bars[-1])) if bars else (0, 0)

    def _receive(self, seconds):
        message = self._client.get_iopub_msg(timeout=seconds)
        cell = message["parent_header"].get("msg_id")
        if message["content"].get("execution_state") == "idle":
            self._ended.add(cell)
        elif message["msg_type"] not in ("status", "execute_input"):
            self._outputs[cell].append((message["msg_type"], message["content"]))
