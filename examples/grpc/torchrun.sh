#!/usr/bin/env bash
# Runs a script under torchrun on two GPUs, prints the job's events, and requeues it once if it fails. Needs grpcurl and jq.
#
#     export BERTH_ADDR=m1:7600,m2:7600,m3:7600 BERTH_TLS_DIR=DIRECTORY
#     ./torchrun.sh SCRIPT [ARGUMENT...]
#
# The nodes need the current directory, and PyTorch on their PATH or in the Conda environment that is active here.
set -euo pipefail
: "${1:?name a script}"
IFS=, read -ra masters <<< "$BERTH_ADDR"
grpcurl=(grpcurl -cacert "$BERTH_TLS_DIR/ca.pem" -cert "$BERTH_TLS_DIR/identity.pem" -key "$BERTH_TLS_DIR/identity.pem"
    -authority master.berth -connect-timeout 5 -keepalive-time 10)

# A UUIDv7: the time in milliseconds, the version, and the rest of a random UUID.
new_key() {
    local time
    printf -v time %012x "$(date +%s)000"
    echo "${time:0:8}-${time:8}-7$(cut -c16- /proc/sys/kernel/random/uuid)"
}

next_master() {
    echo reconnecting >&2
    masters=("${masters[@]:1}" "${masters[0]}")
    sleep 1
}

# create METHOD REQUEST sets `job`. The request keeps its key, so repeating it never makes a second job.
create() {
    for _ in {1..30}; do
        job=$("${grpcurl[@]}" -max-time 15 -d "$2" "${masters[0]}" "berth.v1.Jobs/$1" | jq -r .job) && return
        # grpcurl exits with 1 if it cannot connect, or with 64 plus the status: 4 is DEADLINE_EXCEEDED, 14 UNAVAILABLE.
        case $? in 1 | 68 | 78) next_master ;; *) exit 1 ;; esac
    done
    exit 1
}

# Sets `kind` to that of the final event. All masters number events alike, so a new stream resumes where one broke.
follow() {
    local from=1 seq text events watcher
    while true; do
        exec {events}< <(exec "${grpcurl[@]}" -d "{\"job\": $job, \"from_seq\": $from}" "${masters[0]}" berth.v1.Jobs/Watch)
        watcher=$!
        while read -r seq kind text; do
            echo "$seq $kind $text"
            from=$((seq + 1))
            case $kind in job.finished | job.failed | job.cancelled | job.timed_out | job.rejected)
                # The stream does not end with the job.
                kill $watcher || true
                return ;;
            esac
        done < <(jq --unbuffered -r '[.seq, .kind, .text] | @tsv' <&$events)
        exec {events}<&-
        next_master
    done
}

create Submit "$(jq -n --arg key "$(new_key)" --arg directory "$PWD" '{
    key: $key,
    spec: {
        name: "train",
        launcher: {name: "torchrun"},
        origin: {directory: $directory},
        restart: {max_restarts: 0},
        env: (env | with_entries(select(.key == "CONDA_PREFIX"))),
        groups: [{name: "worker", command: $ARGS.positional, min_workers: 2, resources: {milligpu: 1000, millicpu: 1000}}]
    }
}' --args -- "$@")"
follow
if [ "$kind" = job.failed ]; then
    create Requeue "{\"key\": \"$(new_key)\", \"job\": $job}"
    follow
fi
[ "$kind" = job.finished ]
