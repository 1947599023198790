"""Every way into a job leads to the same sandbox, and is closed to other users. `sandbox` runs this, on a disposable machine."""

from __future__ import annotations

import json
import os
import pwd
import signal
import subprocess
import time
import unittest
from collections.abc import Callable
from pathlib import Path
from typing import Any

HOME = Path("/home/ada")
PROGRAM = "/usr/local/bin/sandbox_program.py"
DEADLINE_S = 60
#: Commands that run a program in a job from outside.
WAYS_IN = {
    "srun-jobid": "/opt/slurm/srun --jobid {job} {program}",
    "run": "berth run --job {job} -- {program}",
    "shell": "berth shell {job} -- {program}",
    "terminal": "echo 'exec {program}' | script --quiet --return --command 'berth shell {job}' /dev/null",
    "ssh": "berth ssh {job} -- {program}",
}


def attempt(user: str, line: str) -> subprocess.CompletedProcess[str]:
    account = ["setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups", "--reset-env"]
    command = ["timeout", str(DEADLINE_S), *account, "bash", "-c", f"cd; {line}"]
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)


def ada(line: str) -> str:
    result = attempt("ada", line)
    assert result.returncode == 0, result
    return result.stdout.strip()


def until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.3)


def process(name: str) -> dict[str, Any]:
    file = HOME / f"{name}.json"
    until(name, file.exists)
    return json.loads(file.read_text())


def setUpModule() -> None:
    cpus = os.sched_getaffinity(0)
    for number, cpu in enumerate((min(cpus), max(cpus))):
        node = Path(f"/srv/sys/devices/system/node/node{number}")
        node.mkdir(parents=True)
        (node / "cpulist").write_text(str(cpu))
    # The fake driver calls a missing value unsupported, and then the agent does not ask again.
    scenario = Path("/etc/gpus.toml")
    scenario.write_text(scenario.read_text().replace("mem_used", "compute_mode = 0, mem_used"))
    config = Path("/etc/berth/agent.toml")
    config.write_text(f'cpus = 8\nsysfs = "/srv/sys"\nstandby.memory = "512MiB"\n{config.read_text()}')
    libraries = Path("/usr/lib/python3/dist-packages")
    libraries.mkdir(parents=True, exist_ok=True)
    (libraries / "preloaded.py").write_text("import os\nPID = os.getpid()\n")
    subprocess.run("usermod -aG users ada && berth up --team && berth slurm install /opt/slurm", shell=True, check=True)
    until("the GPUs", lambda: "h100" in ada("berth nodes"))


class Sandbox(unittest.TestCase):
    maxDiff = None

    def submit(self, *lines: str) -> str:
        (HOME / "job.toml").write_text("\n".join(lines))
        job = ada("umask 027; berth submit --parsable job.toml")
        self.addCleanup(attempt, "ada", f"berth cancel {job}; berth wait {job}")
        return job

    def check_confined(self, name: str, gpus: int, oom_score: str = "1000") -> dict[str, Any]:
        sandbox = process(name)["sandbox"]
        self.assertEqual(set(sandbox["Uid"]), {str(pwd.getpwnam("ada").pw_uid)})
        self.assertEqual(len(sandbox["Groups"]), 2)
        self.assertEqual(sandbox["Umask"], ["0027"])
        self.assertIn("berth-keeper-", sandbox["cgroup"])
        self.assertEqual(len(sandbox["gpus"]), gpus)
        self.assertEqual(sandbox["oom_score_adj"], oom_score)
        return sandbox

    def test_steps_share_their_tasks_sandbox_and_refuse_other_users(self) -> None:
        command = f"{PROGRAM} task; sleep 600"
        job = self.submit(f"command = '{command}'", "allocation = true", "env.COLOUR = 'red'", "layout = { tasks = 1, gpus_per_node = 4, cpus_per_task = 1 }")
        task = self.check_confined("task", gpus=4)
        self.assertEqual(len(task["cores"]), 1)
        self.assertNotEqual(task["/dev/shm"], os.stat("/dev/shm").st_ino)
        for name, way in WAYS_IN.items():
            line = way.format(job=job, program=f"{PROGRAM} {name}")
            with self.subTest(name, user="bob"):
                refusal = attempt("bob", line)
                self.assertNotEqual(refusal.returncode, 0)
                self.assertRegex(refusal.stdout + refusal.stderr, "ada|owner|denied")
                self.assertEqual(list(HOME.parent.glob(f"*/{name}.json")), [])
            with self.subTest(name, user="ada"):
                # As under Slurm, `srun` passes on its caller's variables and umask.
                ada(f"umask 027; COLOUR=red {line}" if name == "srun-jobid" else line)
                self.assertEqual(process(name)["has_terminal"], name == "terminal")
                self.assertEqual(process(name)["sandbox"], task)

    def test_srun_shares_its_batch_scripts_sandbox(self) -> None:
        ada(f"umask 027; /opt/slurm/sbatch --wait --gpus 2 --wrap '{PROGRAM} script; srun {PROGRAM} srun'")
        self.assertEqual(process("srun")["sandbox"], self.check_confined("script", gpus=2))

    def test_tasks_with_input_are_confined(self) -> None:
        for name, line in {
            "piped": f"echo | berth run --gpus 1 -- {PROGRAM} piped",
            "pty": f"script --quiet --return --command 'berth run --pty --gpus 1 -- {PROGRAM} pty' /dev/null",
        }.items():
            with self.subTest(name):
                ada(f"umask 027; {line}")
                self.check_confined(name, gpus=1)

    def test_steps_within_a_memory_limit_are_not_killed_first(self) -> None:
        job = self.submit(f"command = '{PROGRAM} limited; sleep 600'", "memory = '200MiB'")
        task = self.check_confined("limited", gpus=0, oom_score=Path("/proc/self/oom_score_adj").read_text().strip())
        ada(f"berth shell {job} -- {PROGRAM} limited-step")
        self.assertEqual(process("limited-step")["sandbox"], task)

    def test_standbys_and_added_workers_share_the_jobs_sandbox(self) -> None:
        settings = ("gpus = 1", "cpus = 1", "borrow = false", "restart = { standby = true, max_restarts = 1 }", "env.BERTH_STANDBY_PACKAGES = 'preloaded'")
        job = self.submit(f"command = ['/usr/bin/python3', '{PROGRAM}', 'worker']", *settings)
        self.check_confined("worker-1-0", gpus=1)

        # The first worker could not open a second GPU, so the job restarts, from a standby.
        ada(f"berth scale {job} 2")
        self.assertTrue(process("worker-2-0")["is_warm"], ada(f"berth logs {job} 2>&1"))
        first = self.check_confined("worker-2-0", gpus=2)
        second = self.check_confined("worker-2-1", gpus=2)
        self.assertEqual(first["gpus"], second["gpus"])
        ada(f"berth shell {job} -- {PROGRAM} beside-standby")
        self.assertEqual(process("beside-standby")["sandbox"], first)

        # A worker on the same GPU is added in place, in a cgroup of its own.
        os.kill(process("worker-2-1")["pid"], signal.SIGKILL)
        added = self.check_confined("worker-2-2", gpus=2)
        self.assertEqual({**added, "cgroup": second["cgroup"]}, second)

    def test_exclusive_gpus_take_no_fractions(self) -> None:
        scenario = Path("/etc/gpus.toml")
        usual = scenario.read_text()

        def play(text: str) -> None:
            scenario.with_suffix(".new").write_text(text)
            scenario.with_suffix(".new").rename(scenario)

        self.addCleanup(play, usual)
        play(usual.replace("compute_mode = 0", "compute_mode = 3"))
        until("the agent to notice", Path("/var/lib/berth-agent/exclusive-gpus").exists)
        ada("berth run --gpus 1 true")
        job = self.submit(f"command = '{PROGRAM} half'", "gpus = 0.5")
        until("the reason", lambda: "exclusive compute mode" in ada(f"berth why {job}"))
        play(usual)
        self.check_confined("half", gpus=1)


if __name__ == "__main__":
    unittest.main()
