"""What NVML shows under each kind of work, and how fast two kinds run on one GPU. Berth takes no part."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

from cluster import PROGRAMS

WORKING = ("GPT-2", "ResNet-50", "ResNet-18, small images", "ResNet-50, starved", "small perceptron", "GPT-2, decoding")
STUCK = ("spinning kernel", "waiting collective")
ALONE_SECONDS, PAIR_SECONDS = 4.0, 2.0
#: The driver averages power over a second.
SETTLING_SECONDS, READING_SECONDS = 1.2, 0.4


class Reading(NamedTuple):
    utilisation: int
    #: In percent; -1 without GPM metrics.
    sm_activity: int
    watts: int


class Load:
    """A process of `load.py`."""

    def __init__(self, kind: str, directory: str) -> None:
        command = [sys.executable, PROGRAMS / "load.py", kind]
        self.process: Any = subprocess.Popen(command, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True)

    def work(self, seconds: float) -> None:
        print(seconds, file=self.process.stdin, flush=True)

    def answer(self) -> str:
        line: str = self.process.stdout.readline()
        # NCCL prints its version.
        return self.answer() if line.startswith("NCCL") else line

    def end(self) -> None:
        os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


def read(seconds: float) -> Iterator[Reading]:
    import pynvml as nvml

    nvml.nvmlInit()
    gpu = nvml.nvmlDeviceGetHandleByIndex(0)

    def sm_activity() -> int:
        request = nvml.c_nvmlGpmMetricsGet_t(version=nvml.NVML_GPM_METRICS_GET_VERSION, numMetrics=1)
        request.metrics[0].metricId = nvml.NVML_GPM_METRIC_SM_UTIL
        request.sample1 = nvml.nvmlGpmSampleGet(gpu, nvml.nvmlGpmSampleAlloc())
        time.sleep(READING_SECONDS)
        request.sample2 = nvml.nvmlGpmSampleGet(gpu, nvml.nvmlGpmSampleAlloc())
        return round(nvml.nvmlGpmMetricsGet(request).metrics[0].value)

    end = time.monotonic() + seconds - READING_SECONDS
    time.sleep(SETTLING_SECONDS)
    while time.monotonic() < end:
        try:
            active = sm_activity()
        except nvml.NVMLError as error:
            print(f"no GPM metrics: {error}", file=sys.stderr)
            active = -1
            time.sleep(READING_SECONDS)
        yield Reading(nvml.nvmlDeviceGetUtilizationRates(gpu).gpu, active, nvml.nvmlDeviceGetPowerUsage(gpu) // 1000)


def mean(readings: list[Reading]) -> Reading:
    return Reading(*(round(statistics.mean(column)) for column in zip(*readings)))


def measure() -> tuple[dict[str, list[Reading]], dict[tuple[str, str], tuple[float, float]]]:
    """The readings of each kind alone, and the speeds in each pair relative to those alone."""
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        loads = {kind: Load(kind, directory) for kind in WORKING + STUCK}
        for load in loads.values():
            stack.callback(load.end)
        for kind, load in loads.items():
            assert load.answer(), f"{kind} has not started"
        readings, alone, pairs = {"held without work": list(read(ALONE_SECONDS))}, {}, {}
        for kind, load in loads.items():
            load.work(ALONE_SECONDS)
            readings[kind], alone[kind] = list(read(ALONE_SECONDS)), float(load.answer())
        for first, second in itertools.combinations(WORKING, 2):
            loads[first].work(PAIR_SECONDS)
            loads[second].work(PAIR_SECONDS)
            pairs[first, second] = (float(loads[first].answer()) / alone[first], float(loads[second].answer()) / alone[second])
        return readings, pairs
