"""What the scenarios' tasks run. Perl speaks to the task socket: every Debian has it, and it needs no library in an image."""

from pathlib import Path

# Sends its arguments as lines, and prints the answer to each.
SAY = r"""say() { perl -e '
    socket(S, 1, 1, 0); connect(S, pack("S Z108", 1, $ENV{BERTH_SOCKET})) or die "$!\n";
    for (@ARGV) { syswrite(S, "$_\n"); do { $line = <S> } while $line =~ /interval/; print $line }' "$@"; }
hello='{"type":"hello","version":1}'
"""
# Reports the file `w` of a directory, which has 7 bytes with this hash.
REPORT = r"""report() {
    say "$hello" '{"type":"checkpoint","step":5,"path":"'$1'","files":[{"path":"w","bytes":7,"sha256":"'$2'"}]}'; }
"""
SAVES_AND_RESUMES = f"""{SAY}{REPORT}
[ -z "$BERTH_RESUME_FROM" ] || {{ echo "resumed with $(cat $BERTH_RESUME_FROM/w) on $BERTH_NODE_NAME"; exit; }}
mkdir $BERTH_CHECKPOINT_DIR/5 && cd $BERTH_CHECKPOINT_DIR/5 && printf weights > w && report $PWD $(sha256sum w)
echo ready; sleep 600
"""
OPENS_GPUS = "for n in 0 1; do head -c1 /dev/nvidia$n > /dev/null 2>&1 && echo gpu$n; done; true"

# Keys and variables of an agent with two GPUs of a driver.
GPUS = 'gpus = "auto"\ntelemetry.library = "/usr/lib/fake-nvml.so"\n'
DRIVER = {"FAKE_NVML_SCENARIO": "/srv/gpus.toml"}
Path(DRIVER["FAKE_NVML_SCENARIO"]).write_text('[[gpu]]\ncount = 2\nname = "NVIDIA H100"\nmemory = 85899345920\n')
