# shellcheck shell=bash
# Shared by the examples' run.sh scripts. It copies the example to a temporary directory, so that the repository stays
# clean, and stops the example's nodes on exit.
set -euo pipefail

command -v comity >/dev/null || {
    echo "The comity command was not found. Install Comity first: see examples/README.md." >&2
    exit 1
}

work=$(mktemp -d "${TMPDIR:-/tmp}/comity.XXXX")
cp -R "$(dirname "$0")/." "$work"
cd "$work"

# Every directory gets its own node, whatever your shell has configured.
unset "${!COMITY_@}"
export COMITY_HOME=$work/node DAGSTER_DISABLE_TELEMETRY=1

cleanup() {
    local job home
    for job in $(jobs -p); do kill "$job" 2>/dev/null || true; done
    for home in "$work/node" "$work"/*/node; do
        [[ ! -d $home ]] || comity node stop --home "$home" >/dev/null || true
    done
    printf '\nThe files of this run are in %s\n' "$work"
}
trap cleanup EXIT

# run COMMAND...: print a command, then run it.
run() {
    local argument line=""
    for argument in "$@"; do
        [[ $argument != *[\ \*]* ]] || argument=\"$argument\"
        line+=" $argument"
    done
    printf '\n%s$%s\n' "${organization:-}" "$line" >&2
    "$@"
}

# as ORGANIZATION COMMAND...: run a command in an organization's directory, against its node.
as() (
    organization=$1
    shift
    cd "$organization"
    COMITY_HOME=$PWD/node run "$@"
)

# free_port: print an unused TCP port on the loopback interface.
free_port() {
    python -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])'
}

# create_coalition INVITER "INVITEE..." OPTIONS...: create the coalition `study` with an invitation.
# People would exchange the codes and compare the key fingerprint by phone. A script passes --fingerprint instead.
create_coalition() {
    local inviter=$1 invitees=$2 invitee fingerprint invitation code members=() answers=() pids=() pid
    shift 2
    fingerprint=$(comity coalition fingerprint ./*/node/card.toml --json | json_value fingerprint)
    answers=(--fingerprint "$fingerprint" --automation data-steward)
    for invitee in $invitees; do members+=(--member "$invitee.example"); done

    # `invite` prints the codes on its first line, and keeps running until everyone has joined.
    exec 3< <(as "$inviter" comity coalition invite --name study "$@" "${members[@]}" "${answers[@]}" --json)
    pids=($!)
    read -r invitation <&3
    for invitee in $invitees; do
        code=$(json_value codes "$invitee.example" <<<"$invitation")
        as "$invitee" comity coalition join "$code" "${answers[@]}" >"$invitee/join.log" &
        pids+=($!)
    done
    cat <&3 >"$inviter/invite.log"
    for pid in "${pids[@]}"; do wait "$pid"; done
    for invitee in $inviter $invitees; do
        comity node status --home "$invitee/node" --coalition study --until all --within 120 >/dev/null
    done
}

# json_value KEY...: print a nested value of the JSON document on standard input.
json_value() {
    python -c 'import functools, json, sys; print(functools.reduce(dict.get, sys.argv[1:], json.load(sys.stdin)))' "$@"
}
