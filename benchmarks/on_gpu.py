"""The command for ``gpu/command.py``, which describes it."""

from gpu.command import main

if __name__ == "__main__":
    main()
