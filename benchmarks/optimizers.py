"""The command for ``pretraining/optimizers.py``, which describes it."""

from pretraining.optimizers import main

if __name__ == "__main__":
    main()
