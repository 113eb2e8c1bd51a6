"""The report of ``doctor --device``, with all that a bug report needs."""

import platform
import subprocess
from dataclasses import dataclass

import gradientmail
from gradientmail.backend.torch.framework import torch
from gradientmail.commands.stores.examination import Finding

OPTIONAL = ("bfloat16", "float16", "stage_on_device=False", "TorchDeviceBackend")
"""The checks of a parameter dtype or an option that a script need not use."""
MEASUREMENTS = ("step time", "step time, loss read")
DRIVER_SECONDS = 5.0
MAY_BE_OURS = (
    "The fault may be GradientMail's, and not the device's. Please paste this report into an issue."
)


@dataclass(frozen=True, slots=True)
class DeviceReport:
    """What the checks of a device have found, and on which software."""

    versions: dict[str, str]
    findings: list[Finding]
    not_run: list[str]

    @property
    def passed(self) -> bool:
        """Whether every check that ran has passed."""
        return all(finding.state == "ok" for finding in self.findings)

    @property
    def usable(self) -> bool:
        """Whether a script can train on the device, if it avoids the optional parts that failed."""
        is_complete = all(finding.state != "skipped" for finding in self.findings)
        return is_complete and set(self._failed) <= {*OPTIONAL, *MEASUREMENTS}

    @property
    def verdict(self) -> str:
        """The conclusion, in one to three sentences."""
        failed = ", ".join(self._failed)
        if self.passed:
            return "Training on this device gives the expected results."
        if self.usable:
            return f"Training on this device works, except for: {failed}. {MAY_BE_OURS}"
        if self.findings[0].state == "fault":
            return "PyTorch cannot compute on this device."
        if failed:
            return f"Do not train on this device yet. {MAY_BE_OURS}"
        return "Some checks did not finish."

    @property
    def _failed(self) -> list[str]:
        return [finding.check for finding in self.findings if finding.state == "fault"]


def versions_for(device: torch.device) -> dict[str, str]:
    """The versions of the software between a script and ``device``, by name."""
    versions = {
        "GradientMail": gradientmail.__version__,
        "PyTorch": str(torch.__version__),
        "Python": platform.python_version(),
        "system": platform.platform(),
    }
    if device.type == "cuda" and torch.version.hip:
        versions["ROCm"] = torch.version.hip
    elif device.type == "cuda":
        versions["CUDA"] = torch.version.cuda or "not in this build of PyTorch"
        versions["driver"] = _nvidia_driver()
    return versions


def _nvidia_driver() -> str:
    command = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
    try:
        printed = subprocess.check_output(command, text=True, timeout=DRIVER_SECONDS)  # noqa: S603
    except (OSError, subprocess.SubprocessError):
        return "unknown: nvidia-smi did not answer"
    return printed.partition("\n")[0].strip()
