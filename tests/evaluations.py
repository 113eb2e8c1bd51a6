"""Reads the evaluations of a run in a folder."""

import json
from pathlib import Path

from gradientmail.features.metrics.evaluations import Evaluation


def evaluations_in(folder, subfolder="all"):
    """Oldest first."""
    paths = Path(folder, "evaluations", subfolder).glob("*.json")
    rows = [row for path in paths for row in json.loads(path.read_bytes())["evaluations"]]
    return sorted((Evaluation(**row) for row in rows), key=lambda evaluation: evaluation.at)
