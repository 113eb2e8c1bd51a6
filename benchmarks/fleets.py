"""The command for ``planning/fleets.py``, which describes it."""

from planning.fleets import main

if __name__ == "__main__":
    main()
