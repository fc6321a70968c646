# shellcheck shell=bash
# What .ci/run and .ci/long share: their environment, timed steps and installation.
exec </dev/null
export CI=true CARGO_TERM_COLOR=never DEBIAN_FRONTEND=noninteractive
export CARGO_INCREMENTAL=0 # nothing is built twice here
export PATH="$HOME/.cargo/bin:$PATH"

logs=$(mktemp -d)
touch "$logs/timings"
declare -A lanes=()
unfinished=0 # the steps and lanes that this shell is waiting for

# step NAME COMMAND...: runs the command and records its duration.
step() {
    local name=$1 begin=$SECONDS
    shift
    printf '\n== %s: %s\n' "$name" "$*"
    unfinished=$((unfinished + 1))
    "$@"
    unfinished=$((unfinished - 1))
    printf '%6d s  %s\n' $((SECONDS - begin)) "$name" >>"$logs/timings"
}

# Runs a function in the background. It gets a process group, so that it can be stopped with its children.
start_lane() {
    set -m
    "$1" >"$logs/$1" 2>&1 &
    lanes[$1]=$!
    set +m
}

# Waits for a lane and prints its output. Fails if the lane did.
finish_lane() {
    local code=0
    unfinished=$((unfinished + 1))
    wait "${lanes[$1]}" || code=$?
    unfinished=$((unfinished - 1))
    unset "lanes[$1]"
    cat "$logs/$1"
    return "$code"
}

report() {
    local code=$? lane
    for lane in "${lanes[@]}"; do kill -- -"$lane" 2>/dev/null || true; done
    printf '\n== timings\n'
    cat "$logs/timings"
    rm -r "$logs"
    # After a signal, the code is that of the last command that finished.
    if ((code == 0 && unfinished == 0)); then echo "== passed in $SECONDS s"; else echo '== failed'; fi
}
trap report EXIT

as_root() {
    if [ "$(id -u)" = 0 ]; then "$@"; else sudo -n "$@"; fi
}

# Installs those of the Debian packages that are missing.
from_debian() {
    local package missing=()
    for package in "$@"; do
        [ "$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing+=("$package")
    done
    [ ${#missing[@]} != 0 ] || return 0
    as_root apt-get update -qq
    as_root apt-get install -y -qq --no-install-recommends "${missing[@]}"
}

# from_conda PACKAGE=VERSION...: installs programs that Debian lacks from conda-forge, and adds them to PATH.
from_conda() {
    local package prefix
    for package in "$@"; do
        prefix=$PWD/target/tools/${package/=/-}
        if [ ! -d "$prefix/bin" ]; then
            command -v micromamba >/dev/null || { echo "$package comes from conda-forge: install micromamba" >&2; return 1; }
            micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "$package"
        fi
        PATH=$prefix/bin:$PATH
    done
}

# Uses the Node.js on PATH if it is recent enough, and otherwise installs one.
need_node() {
    local required=26 version
    version=$(node --version 2>/dev/null) || version=v0
    version=${version#v}
    ((${version%%.*} >= required)) || from_conda "nodejs=$required"
}
