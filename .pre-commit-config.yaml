# `uvx pre-commit install` sets these up. They run through uv, in the versions that CI uses.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: uv run ruff check --fix --force-exclude
        language: system
        types: [python]
        require_serial: true
      - id: ruff-format
        name: ruff format
        entry: uv run ruff format --force-exclude
        language: system
        types_or: [python, markdown]
        require_serial: true
      - id: lint-imports
        name: layers
        entry: uv run lint-imports
        language: system
        files: ^(src/|\.importlinter$)
        pass_filenames: false
