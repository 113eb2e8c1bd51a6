"""The command for ``end_to_end/stopwatch.py``, which describes it."""

from end_to_end.stopwatch import main

if __name__ == "__main__":
    main()
