"""The command for ``fine_tuning/grpo.py``, which describes it."""

from fine_tuning.grpo import main

if __name__ == "__main__":
    main()
