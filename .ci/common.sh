# Sourced by .ci/run and .ci/full. Both build with the same settings, so that each reuses what the other has built.
# shellcheck shell=bash

export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}
# The workspace's own flags are in .cargo/config.toml; a variable would replace them.
unset RUSTFLAGS RUSTDOCFLAGS CARGO_ENCODED_RUSTFLAGS CARGO_ENCODED_RUSTDOCFLAGS CARGO_BUILD_RUSTFLAGS
export CARGO_TERM_COLOR=never CARGO_INCREMENTAL=0
# A panic names its line without debug information, too.
export CARGO_PROFILE_DEV_DEBUG=0 CARGO_PROFILE_TEST_DEBUG=0 CARGO_PROFILE_RELEASE_DEBUG=0

# install_package PACKAGE: installs a Debian package where that is possible. The caller checks the result.
install_package() {
    if command -v apt-get >/dev/null && [ "$(id -u)" = 0 ]; then
        { apt-get update --quiet && DEBIAN_FRONTEND=noninteractive apt-get install --yes --quiet --no-install-recommends "$1"; } >/dev/null || true
    fi
}

# provide PROGRAM PACKAGE: installs the Debian package if the program is missing. Fails if it is still missing.
provide() {
    command -v "$1" >/dev/null || install_package "$2"
    if ! command -v "$1" >/dev/null; then
        echo "$1 is missing: install the package $2" >&2
        return 1
    fi
}

# provide_from_conda PROGRAM HOMEPAGE [PACKAGE]: for tools of which Debian has no package.
provide_from_conda() {
    local tools=$CARGO_TARGET_DIR/$1
    PATH=$PATH:$tools/bin
    if ! command -v "$1" >/dev/null && command -v micromamba >/dev/null; then
        micromamba create --yes --quiet --prefix "$tools" --channel conda-forge "${3:-$1}"
    fi
    if ! command -v "$1" >/dev/null; then
        echo "$1 is missing: install it from $2" >&2
        return 1
    fi
}

# Installs PostgreSQL where that is possible. The tests start servers of their own.
provide_postgresql() {
    compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || command -v initdb >/dev/null || install_package postgresql
}

# provide_python_packages SOURCE FOLDER: makes FOLDER a virtual environment with the packages of SOURCE/requirements.txt.
provide_python_packages() {
    if ! cmp --silent "$1/requirements.txt" "$2/installed"; then
        provide python3 python3
        python3 -c 'import ensurepip' 2>/dev/null || install_package python3-venv
        python3 -m venv --clear "$2"
        "$2/bin/pip" install --quiet --disable-pip-version-check --requirement "$1/requirements.txt"
        cp "$1/requirements.txt" "$2/installed"
    fi
}

# provide_node_packages SOURCE FOLDER: installs the packages of SOURCE/package-lock.json in FOLDER. Update a lock file with
# `npm install --package-lock-only --omit-lockfile-registry-resolved`, so that it names no registry.
provide_node_packages() {
    provide npm npm
    if ! cmp --silent "$1/package-lock.json" "$2/installed"; then
        mkdir -p "$2"
        cp "$1"/package{,-lock}.json "$2"
        (cd "$2" && npm ci --loglevel error --ignore-scripts --no-audit --no-fund >/dev/null)
        cp "$1/package-lock.json" "$2/installed"
    fi
}

# export_commit COMMIT FOLDER: unpacks the files of a commit. Fetches it first if the clone is shallow and lacks it.
export_commit() {
    if ! git cat-file -e "$1^{commit}" 2>/dev/null; then
        if [ "$(git rev-parse --is-shallow-repository)" != true ] || ! git fetch --quiet --depth 1 origin "$1"; then
            echo "commit $1 is not in this clone and cannot be fetched: use a clone with the whole history" >&2
            return 1
        fi
    fi
    mkdir -p "$2"
    git archive "$1" | tar -x -C "$2"
}

# The released commits, oldest first.
# shellcheck disable=SC2034
readonly RELEASES=(
    7b1e7f90d96fb3b77315d49b76543933e74c0a48 98a61c3ed1c221b8b9f7e670ae0a99aa494eb3dc f53d3f0f81af7d87042f96190686148804431c99
    0335000aac7ee18fc8dfcdc84fce4d6cac3d6382 41845201c176b5aabef611cda860872dbeb94d4d
)
