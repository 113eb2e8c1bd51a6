# shellcheck shell=bash disable=SC2154
# Installs what the parts of .ci/run need. Only uv and Debian's packages outlast the folder $scratch.

# A `uv` on the path may be a launcher that has no uv behind it. The same goes for `python3`.
install_uv() {
    local python
    uv --version >/dev/null 2>&1 && return
    for python in python3 /usr/bin/python3; do
        if $python -m uv --version >/dev/null 2>&1 ||
            $python -m pip install --quiet uv 2>/dev/null ||
            $python -m pip install --quiet --break-system-packages uv; then
            ln -s "$($python -c 'import uv; print(uv.find_uv_bin())')" "$scratch/bin/uv"
            hash -r
            return
        fi
    done
    echo "uv is missing and could not be installed: try 'python3 -m pip install uv'" >&2
    return 1
}

has() {
    command -v "$1" >/dev/null
}

from_debian() {
    local program=$1 package=$2
    if ! has "$program" && has apt-get; then
        { apt-get update -qq && apt-get install -y -qq "$package"; } >/dev/null 2>&1 ||
            echo "$package could not be installed: its tests are skipped" >&2
    fi
}

from_conda_forge() {
    local program=$1 package=$2
    micromamba create --quiet --yes --prefix "$scratch/$program" --channel conda-forge "$package"
    ln -s "$scratch/$program/bin/$program" "$scratch/bin/"
}

# The tests start and end these programs themselves, and skip what needs a missing one.
install_programs() {
    from_debian chromium chromium              # shows the page of `gradientmail report`
    from_debian tc iproute2                    # shapes traffic for the benchmark of slow links
    from_debian /usr/sbin/sshd openssh-server  # serves the tests of ssh://, on 127.0.0.1
    if ! has weed && has micromamba; then
        from_conda_forge weed seaweedfs  # the second S3 server, beside moto
    fi
    # Azure's emulator. Later versions do not support Node.js 20.
    if ! has azurite-blob && has npm; then
        npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$scratch" azurite@3.35.0
        ln -s "$scratch/node_modules/.bin/azurite-blob" "$scratch/bin/"
    fi
}

# The following functions switch a part to a new environment. So .venv stays as the README's
# command makes it, and no package imports TensorFlow merely because it finds it.

use_empty_environment() {
    VIRTUAL_ENV=$(mktemp -d "$scratch/env.XXXXXX")
    export VIRTUAL_ENV UV_PROJECT_ENVIRONMENT=$VIRTUAL_ENV
    uv venv --quiet "$VIRTUAL_ENV"
    PATH=$VIRTUAL_ENV/bin:$PATH
}

# Installs the versions that pyproject.toml pins. The arguments are those of `uv sync`.
use_pinned() {
    use_empty_environment
    uv sync --quiet "$@"
}

# Installs other versions than those. The arguments are those of `uv pip install`.
use_versions() {
    use_empty_environment
    uv pip install --quiet --no-config --editable . "$@"
}
