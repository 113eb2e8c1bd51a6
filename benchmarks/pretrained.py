"""The command for ``fine_tuning/pretrained.py``, which describes it."""

from fine_tuning.pretrained import main

if __name__ == "__main__":
    main()
