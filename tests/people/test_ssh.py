"""`berth ssh`, with OpenSSH's own clients and rsync."""

import json
import os
import socket
import subprocess
from pathlib import Path

from cluster import PORTS, Scenario, logged_in
from harness import DEADLINE, until
from images import root_file_system
from tasks import GPUS

RUNTIME = os.environ.get("RUNTIME") or os.environ["APPTAINER"]
KEYS = f'store.runtime = "{RUNTIME}"\n' + GPUS
DRIVER = {"FAKE_NVML_SCENARIO": "/srv/idle-gpus.toml"}
IDLE_GPUS = '[[gpu]]\ncount = 2\nname = "NVIDIA H100"\nmemory = 85899345920\nvalues = { gpu_util = 0, mem_util = 0 }\n'
# As an editor starts it.
SSH = "env -i /usr/bin/ssh"
# Answers each connection to a port of the loopback address with the job's id.
LISTENER = r"""
socket(S, 2, 1, 0); bind(S, pack("S n C4 x8", 2, $ARGV[0], 127, 0, 0, 1)) or die; listen(S, 5);
exit if fork;
while (accept(C, S)) { print C `/bin/echo $ENV{BERTH_JOB_ID}`; close C }
"""


class Ssh(Scenario):
    @classmethod
    def setUpClass(cls) -> None:
        cls.begin(masters=3)
        Path(DRIVER["FAKE_NVML_SCENARIO"]).write_text(IDLE_GPUS)
        cls.cluster.agent("n1", KEYS, **DRIVER)

    def connect(self, line: str) -> subprocess.Popen[str]:
        """Runs ssh in the background, with its standard error in the file `said`."""
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        command = ["bash", "-c", f"exec timeout {DEADLINE} {SSH} {line} 2> said"]
        self.ada(": > said")
        ssh = subprocess.Popen(command, cwd=self.ada.dir, **pipes, **logged_in("ada"))
        self.addCleanup(ssh.__exit__, None, None, None)
        self.addCleanup(ssh.terminate)
        return ssh

    def says(self, text: str) -> None:
        until(f"`{text}` from ssh", lambda: text in (self.ada.dir / "said").read_text())

    def assert_echoes(self, ssh: subprocess.Popen[str], text: str) -> None:
        print(text, file=ssh.stdin, flush=True)
        self.assertEqual(ssh.stdout.readline(), text + "\n", self.ada("cat said"))

    def start(self, words: str) -> str:
        return self.ada(f"berth ssh {words} -- sh -c 'echo $BERTH_JOB_ID'")

    def check_tools(self, host: str, job: str) -> None:
        ada = self.ada
        self.assertEqual(ada(f"{SSH} {host} 'echo $(id -u) $PWD $A'"), f"{ada('id -u')} {ada.dir} its")
        self.assertIn("/dev/pts", ada(f"{SSH} -tt {host} tty"))
        self.assertEqual(ada.tries(f"{SSH} {host} exit 7").returncode, 7)
        ada(f"head -c 3000000 /dev/urandom > sent && rsync sent {host}:synced && cmp sent synced")
        ada(f"sftp -b - {host} && cmp sent back", "put sent stored\nget stored back\n")

        # The listener outlives its connection, and can still start the image's programs.
        inner, outer = next(PORTS), next(PORTS)
        ada("cat > listener.pl", LISTENER)
        ada(f"{SSH} {host} 'perl listener.pl {inner} < /dev/null > /dev/null 2>&1'")
        until("the end of the steps", lambda: ada.tries("pgrep -u ada -f 'berth-agent [s]tep'").returncode == 1)
        self.assert_echoes(self.connect(f"-L 127.0.0.1:{outer}:127.0.0.1:{inner} {host} cat"), "forwarding")
        with socket.create_connection(("127.0.0.1", outer), DEADLINE) as forwarded:
            self.assertEqual(forwarded.recv(100).decode().strip(), job)
        ada(f"berth cancel {job}")
        until("the end of all its processes", lambda: self.admin.tries("pgrep -u ada 'perl|berth'").returncode == 1)

    def test_tools_work_in_a_plain_job(self) -> None:
        job = self.start("plain -g 1 --set env.A=its")
        gpus = self.ada(f"berth shell {job} -- printenv CUDA_VISIBLE_DEVICES")
        self.assertEqual(self.ada(f"{SSH} berth-plain printenv CUDA_VISIBLE_DEVICES"), gpus)
        self.check_tools("berth-plain", job)

    def test_tools_work_in_a_container(self) -> None:
        image = root_file_system(Path("/srv/ssh-image"), "rsync")
        self.ada.write("sleep 600", name="boxed", image=str(image), env={"A": "its"})
        job = self.start("-f job.yaml")
        self.assertEqual(self.ada(f"{SSH} berth-boxed cat /etc/image"), "inside")
        self.check_tools("berth-boxed", job)

    def test_host_follows_the_name_and_never_starts_a_job(self) -> None:
        ada = self.ada
        first, *others = ada("for n in 1 2 3; do berth ssh -- printenv BERTH_JOB_ID & done; wait").split()
        self.assertEqual(others, [first, first])
        self.assertEqual(max(ada("berth jobs -o name").split(), key=int), first)
        self.assertEqual(ada("grep -c Include ~/.ssh/config"), "1")
        ada(f"berth requeue {first}")
        self.assertEqual(ada(f"{SSH} berth-dev printenv BERTH_JOB_ID"), first)
        ada(f"berth cancel {first}")
        self.assertIn("no pending or running job", ada.fails(f"{SSH} berth-dev true"))

        blocker = self.bob.start("echo ready; sleep 600", gpus=2)
        second = ada.submit("sleep 600", name="dev", gpus=1)
        ssh = self.connect("berth-dev printenv BERTH_JOB_ID")
        self.says(f"job {second} waits: ")
        for limit in ("2h", "1h"):
            # Each limit changes the estimate, and lasts for a poll.
            self.admin(f"berth time-limit {blocker} {limit}; sleep 1.5")
        self.assertEqual(ada("grep -c waits: said"), "1")
        self.bob(f"berth cancel {blocker}")
        self.assertEqual(ssh.stdout.read().strip(), second)

    def test_workers_elements_and_replicas_are_reachable(self) -> None:
        ada = self.ada
        self.assertEqual(ada("berth ssh pair -n 2 -c 0.1 --rank 1 -- printenv RANK"), "1")
        self.assertEqual(ada(f"{SSH} berth-pair.rank1 printenv RANK"), "1")
        self.assertIn("no such worker", ada.fails("berth ssh pair --rank 2"))
        array = ada.submit("sleep 600", array="1-2")
        self.assertIn("is an array", ada.fails(f"berth ssh {array}"))
        self.assertEqual(self.start(f"{array}_2"), str(int(array) + 2))
        ada.submit("sleep 600", name="served", kind="service", env={"A": "replica"})
        self.assertEqual(ada("berth ssh served -- printenv A"), "replica")

    def test_paths_and_arguments_stay_text(self) -> None:
        ada = self.ada
        ada("mkdir 'a %h b' && cp /usr/bin/berth 'a %h b'")
        self.assertEqual(ada("HOME=$PWD/'a %h b' 'a %h b/berth' ssh odd -- echo '$(id)  *'"), "$(id)  *")
        self.assertEqual(ada(f"{SSH} -F 'a %h b/.ssh/berth/config' berth-odd echo here"), "here")

    def test_jobs_on_one_node_share_no_tmux_server(self) -> None:
        for name in ("first", "second"):
            # `sbatch` passes on the submitter's TMUX.
            self.start(f"{name} --set env.TMUX=/tmp/login,1,0")
            seen, task_dir = self.ada(f"{SSH} berth-{name} 'echo $TMUX$TMUX_TMPDIR $BERTH_TASK_DIR'").split()
            self.assertEqual(seen, task_dir)

    def test_login_shell_keeps_the_virtualenv(self) -> None:
        self.ada("mkdir -p venv/bin && cp /bin/echo venv/bin/tool")
        self.assertEqual(self.ada("VIRTUAL_ENV=$PWD/venv berth ssh venv -- bash -lc 'tool found'"), "found")

    def test_options_for_all_hosts_do_not_prevent_a_connection(self) -> None:
        job = self.start("options")
        self.ada("cp ~/.ssh/config saved; cat >> ~/.ssh/config", "Host *\nHostKeyAlgorithms rsa-sha2-512\nRemoteCommand false\n")
        self.addCleanup(self.ada, "cp saved ~/.ssh/config")
        self.assertEqual(self.start("options"), job)

    def test_connection_says_why_its_job_has_stopped(self) -> None:
        job = self.start("ending")
        self.assert_echoes(self.connect("berth-ending cat"), "connected")
        self.ada(f"berth cancel {job}")
        self.says(f"job {job} has stopped: ")

    def test_other_users_and_admins_are_refused(self) -> None:
        job = self.start("hers")
        for person in (self.bob, self.admin):
            self.assertIn("only for its owner", person.fails(f"berth ssh {job} -- true"))
            # With a copy of her entry the client has no objection, so this is the masters' answer.
            entry = json.loads(self.ada("cat ~/.ssh/berth/hosts.json"))[0]
            entry["target"].update(job=job, tls_dir=person.env["BERTH_TLS_DIR"])
            person("head -c 32 /dev/urandom > seed; cat > hosts.json", json.dumps([entry]))
            self.assertIn("may not connect to it with ssh", person.fails("berth ssh --stdio . berth-hers"))

    def test_connection_survives_the_leader_and_the_agent(self) -> None:
        self.start("lasting")
        ssh = self.connect("berth-lasting cat")
        self.assert_echoes(ssh, "before")
        leader = self.cluster.leader()
        leader.kill()
        self.assert_echoes(ssh, "with a new leader")
        leader.start()
        self.cluster.agent("n1", KEYS, **DRIVER)
        self.assert_echoes(ssh, "with a new agent")

    def test_idle_jobs_are_held_after_a_warning(self) -> None:
        ada = self.ada
        used, left = self.start("used"), self.start("left")
        ssh = self.connect("berth-used cat")
        self.assert_echoes(ssh, "connected")
        ada(f"berth update {used} {left} --idle-timeout 4s")

        self.admin("berth queue set short --idle-limit 16s")
        self.start("wasteful -g 1 -q short")
        self.connect("berth-wasteful cat")
        self.says("one of its GPUs is idle")

        until("the hold", lambda: ada.job(left)["state"] == "pending")
        self.assertIn("its idle_timeout is 4s", ada.fails(f"{SSH} berth-left true"))
        self.assertEqual(self.start("left"), left)
        self.assert_echoes(ssh, "still connected")
