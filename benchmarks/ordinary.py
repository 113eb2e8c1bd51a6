"""The command for ``pretraining/ordinary.py``, which describes it."""

from pretraining.ordinary import main

if __name__ == "__main__":
    main()
