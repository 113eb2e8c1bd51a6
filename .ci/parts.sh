# shellcheck shell=bash disable=SC2034,SC2154
# The checks of .ci/run. The part "oldest-torch" is the function `part_oldest_torch`.

CHANGE=(lint types docs tests trainers gpu)
# Each of these keeps about one core busy, so two run at a time. The long ones come first.
ONE_CORE=(
    frameworks oldest-trainers transformers-4.57 deepspeed python-3.13 oldest-frameworks
    oldest-torch oldest-extras wheel
)
RELEASE=(full-size "${ONE_CORE[@]}")
WEEKLY=(newest-trainers newest-libraries newest-python)

# The stage "change"

part_lint() {
    uv run ruff check
    uv run ruff format --check
    uv run lint-imports
}

part_types() {
    use_pinned --group trainers
    pyrefly check --python-interpreter-path "$VIRTUAL_ENV/bin/python"
}

part_docs() {
    use_pinned --group docs
    zensical build --strict --clean
}

part_tests() {
    install_programs
    uv run pytest
}

part_trainers() {
    use_pinned --group trainers
    pytest -n 2 --dist loadfile tests/integrations
}

# On a CPU, both run tiny.
part_gpu() {
    local status=0
    use_pinned --group trainers
    uv pip install --quiet flax jax optax  # the group "frameworks" would also bring TensorFlow
    pytest -n 3 tests/gpu || status=1
    python benchmarks/on_gpu.py || status=1
    return $status
}

# The stage "release". Another version repeats only the tests that it can affect.

part_full_size() {
    install_programs
    uv run pytest --full-size -m reduced
}

# Runs the given tests with Keras on JAX, and then those of Keras on its other backends.
test_frameworks() {
    local backend status=0
    KERAS_BACKEND=jax pytest -n 0 "$@" || status=1
    for backend in tensorflow torch; do
        KERAS_BACKEND=$backend pytest -n 0 tests/frameworks/test_keras*.py || status=1
    done
    return $status
}

part_frameworks() {
    use_pinned --group frameworks
    test_frameworks tests/frameworks
}

part_oldest_frameworks() {
    use_versions -r .ci/oldest-frameworks.txt
    test_frameworks tests/frameworks/test_{jax,keras*}.py
}

# transformers 4 does not load an export that adds a head to a base model without one.
NEW_HEAD="tests/integrations/test_export_like.py::test_a_model_with_a_new_head_loads_as_trained[BertModel]"

part_oldest_trainers() {
    use_versions -r .ci/oldest-trainers.txt
    pytest -n 0 tests/integrations --deselect "$NEW_HEAD"
}

part_transformers_4_57() {
    use_versions -r .ci/transformers-4.57.txt
    pytest -n 0 tests/integrations --deselect "$NEW_HEAD" -k "not lightning"
}

part_deepspeed() {
    use_pinned --group trainers
    uv pip install --quiet deepspeed  # in no group, since every lock would then build it
    pytest -n 0 tests/zero
}

# It cannot import the tests of sharded models.
part_oldest_torch() {
    use_versions -r .ci/oldest-torch.txt
    pytest -n 0 tests/backend tests/commands/test_doctor_{device,cuda}.py tests/session/loop \
        -k "not mlx and not TestNumpyBackend"
}

part_oldest_extras() {
    use_versions -r .ci/oldest-extras.txt
    pytest -n 0 tests/core/algorithm/test_recorded_runs.py tests/core/exchange/test_compression.py \
        tests/backend/test_mlx_sessions.py tests/backend/numpy/test_sessions.py tests/arithmetic/test_kernels.py \
        tests/session/test_agreement.py tests/mailbox/s3/test_training.py -m "not soak"
}

# What differs between Pythons: asyncio, threads, signals, exit, buffers, pickles and argparse.
test_python() {
    pytest @tests/quick.txt -n 0 tests/utils tests/promises tests/simulation/test_virtual_time.py \
        tests/commands/test_{command,signals}.py tests/mailbox/filesystem/test_store.py \
        tests/session/test_{interrupted_step,notebooks,stop_on}.py "$@"
}

part_python_3_13() {
    if ! uv python find 3.13 >/dev/null 2>&1 && has micromamba; then
        from_conda_forge python3.13 python=3.13  # otherwise uv downloads it
    fi
    export UV_PYTHON=3.13
    use_pinned
    test_python
}

# A wheel without extras trains two NumPy nodes. The JAX example needs only its extra, not PyTorch.
part_wheel() {
    local wheels
    use_empty_environment
    uv build --quiet --out-dir "$scratch/dist"
    wheels=("$scratch"/dist/*.whl)
    uv pip install --quiet "${wheels[0]}"
    cp .ci/two_nodes.py "$scratch"
    (
        cd "$scratch" || exit
        python two_nodes.py numpy-run
        gradientmail verify numpy-run | awk '1; END { exit $0 != "every invariant holds" }'
    )
    uv pip install --quiet "${wheels[0]}[jax]" optax
    python -c "from importlib.util import find_spec; assert not find_spec('torch')"
    JAX_PLATFORMS=cpu python examples/jax_learner.py "$scratch/run" --rounds 10 |
        awk '1; /bits per byte/ { trained = $3 < 7 } END { exit !trained }'
}

# The stage "weekly". It can fail without any change here, so no change waits for it.

# The callbacks use private names of these packages, which any release may rename.
part_newest_trainers() {
    local status=0
    use_pinned --group trainers
    uv pip install --no-config --upgrade \
        accelerate deepspeed lightning peft pytorch-lightning transformers trl
    pytest -n 2 --dist loadfile tests/integrations || status=1
    pytest -n 0 tests/zero || status=1
    return $status
}

part_newest_libraries() {
    use_pinned
    uv pip install --no-config --upgrade boto3 torch
    pytest -n 0 tests/backend/torch tests/session/ranks/test_session.py \
        tests/mailbox/s3/test_{arguments,contract,credentials,training,transfers}.py -m "not soak"
}

# The pinned versions may be older than this Python, so it gets the newest of all packages.
part_newest_python() {
    if has micromamba; then
        micromamba create --quiet --yes --prefix "$scratch/python" --channel conda-forge python
        export UV_PYTHON=$scratch/python/bin/python
    else
        # This folder is empty, so uv downloads the newest release.
        export UV_PYTHON_INSTALL_DIR=$scratch/python UV_MANAGED_PYTHON=1 UV_PYTHON=3
    fi
    use_empty_environment
    unset UV_PYTHON  # or uv would install into that Python instead of the environment
    uv pip install --quiet --no-config --editable . --group dev
    # On Python 3.15, Hypothesis gives this warning about a generator of its own.
    test_python -W "ignore:It looks like \`register_random\`"
}
