"""The command for ``pretraining/quality.py``, which describes it."""

from pretraining.quality import main

if __name__ == "__main__":
    main()
