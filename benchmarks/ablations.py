"""The command for ``update_rule/ablations.py``, which describes it."""

from update_rule.ablations import main

if __name__ == "__main__":
    main()
