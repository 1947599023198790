# Precedes the steps of tests that are written in bash.
set -eux

eventually() {
    local deadline=$((SECONDS + 90))
    until "$@"; do
        test $SECONDS -lt $deadline
        sleep 0.5
    done
}

# says TEXT COMMAND...
says() {
    [[ $("${@:2}" 2>&1) == *"$1"* ]]
}
