# What the cases share. `say LINE` shows a command line with its output and exit code; `lines LINE` sorts that output.
say() { echo "\$ $*"; eval "$*" 2>&1 < /dev/null; local code=$?; [ $code = 0 ] || echo "[$code]"; }
lines() { echo "\$ $*"; eval "$*" 2>&1 < /dev/null | sort; local code=${PIPESTATUS[0]}; [ "$code" = 0 ] || echo "[$code]"; }
await() { for _ in $(seq 600); do eval "$*" > /dev/null 2>&1 && return; sleep 0.1; done; echo "never true: $*"; }
# Slurm's accounting comes late.
is() { await "sacct -nXP -j $1 -o state | grep ^$2"; }
export -f say lines await is
