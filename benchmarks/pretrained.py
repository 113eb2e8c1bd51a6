"""The command for ``fine_tuning/pretrained.py``, which describes it."""

from fine_tuning.pretrained import BASELINES, JOBS, loss, main, speedup

__all__ = ["BASELINES", "JOBS", "loss", "main", "speedup"]

if __name__ == "__main__":
    main()
