"""The command for ``fine_tuning/recipe.py``, which describes it."""

from fine_tuning.recipe import main

if __name__ == "__main__":
    main()
