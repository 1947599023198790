"""Step times on CUDA, against a model of an asynchronous stream: the host only queues work, and the GPU does it later."""

from __future__ import annotations

import sys
import threading
import types
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from berth.pace import Pace
from berth_hooks.pytorch import observer, steps, timing
from berth_hooks.pytorch.rank_monitor import RankMonitor
from berth_hooks.pytorch.step_timer import COLLECTIVE, INPUT, MODEL, SCRIPT, StepTimer
from berth_hooks.reporter import Reporter


class Stream:
    """`now` is the host's time, and `busy_until` the time at which the GPU will have done all that is queued."""

    device_index = 0

    def __init__(self, stream_id=0):
        self.stream_id = stream_id
        self.now = self.busy_until = 0.0
        self.is_capturing = False
        self.events = 0

    def launch(self, seconds):
        self.busy_until = max(self.busy_until, self.now) + seconds

    def item(self):
        """What the script does to read its loss. The hooks have no way to wait."""
        self.now = max(self.now, self.busy_until)

    def torch(stream):
        class Event:
            def __init__(self, enable_timing=False):
                self.is_timed = enable_timing
                stream.events += 1

            def record(self, on):
                assert not stream.is_capturing, "the event has become part of a graph"
                self.at = max(on.busy_until, on.now)

            def query(self):
                assert not stream.is_capturing, "the capture is invalidated"
                return self.at <= stream.now

            def elapsed_time(self, end):
                assert self.is_timed and self.query() and end.query(), "CUDA error: device not ready"
                return (end.at - self.at) * 1000

        cuda = types.SimpleNamespace(
            Event=Event,
            is_initialized=lambda: True,
            current_device=lambda: 0,
            device_count=lambda: 1,
            current_stream=lambda _device: stream,
            is_current_stream_capturing=lambda: stream.is_capturing,
        )
        native = types.SimpleNamespace(_cuda_hasPrimaryContext=lambda _index: True)
        return types.SimpleNamespace(cuda=cuda, _C=native, Tensor=(), is_grad_enabled=lambda: True)


class CudaTimingTest(unittest.TestCase):
    def setUp(self):
        self.stream = Stream()
        patch = mock.patch.dict(sys.modules, torch=self.stream.torch())
        patch.start()
        self.addCleanup(patch.stop)
        self.timer = StepTimer()

    def step(self, loading, kernels, waiting, reads_loss=True):
        timer, stream = self.timer, self.stream
        timer.enter(INPUT)
        stream.now += loading
        timer.enter(MODEL)
        stream.launch(kernels)
        timer.enter(COLLECTIVE)
        stream.launch(waiting)
        timer.enter(SCRIPT)
        timer.end_step()
        if reads_loss:
            stream.item()

    def last_parts(self):
        _, spent = self.timer.samples[-1]
        return [round(spent[part], 6) for part in (INPUT, MODEL, COLLECTIVE)]

    def test_parts_are_those_of_the_gpu_and_come_a_step_later(self):
        for kernels, waiting in ((0.1, 0.2), (0.3, 0.01)):
            for _ in range(50):
                self.step(0.02, kernels, waiting)
            self.assertEqual(self.last_parts(), [0.02, kernels, waiting])
            self.assertEqual(self.timer.samples[-1][0].step, self.timer.steps - 1)
        self.assertLess(self.stream.events, 20, "events are used again")

    def test_loading_that_the_gpu_does_not_wait_for_is_no_input_time(self):
        for _ in range(30):
            self.step(0.02, 0.1, 0.0, reads_loss=False)
        self.assertEqual(self.last_parts(), [0.0, 0.1, 0.0])
        self.assertLess(self.timer.samples[-1][0].step, 10, "the host is far ahead")

    def test_capture_of_a_graph_meets_no_event(self):
        monitor = RankMonitor(self.timer, lambda: None)
        for step in range(1, 9):
            self.stream.is_capturing = step == 4
            monitor.capturing = self.stream.is_capturing or None
            self.step(0.0, 0.1, 0.0)
            monitor._look_at_stream()
        self.assertEqual([note.step for note, _ in self.timer.samples], [2, 3, 6, 7])

    def test_host_that_spins_is_seen_to_wait_for_the_collective_or_the_gpu(self):
        for kernels, waiting, phase in ((0.1, 1e6, "collective"), (1e6, 0.0, "device")):
            monitor = RankMonitor(self.timer, lambda: None)
            self.step(0.0, 0.1, 0.0)
            self.step(0.0, kernels, waiting, reads_loss=False)
            self.stream.now += 5
            self.assertIsNone(monitor._look_at_stream())
            self.assertEqual(monitor._look_at_stream()["phase"], phase)
            self.stream.item()
            self.assertEqual(monitor._look_at_stream(), {"active": True})
            self.assertIsNone(monitor._look_at_stream(), "an idle stream is no sign of life")

    def test_full_queue_blocks_no_report(self):
        self.step(0.0, 0.1, 0.0)
        self.step(0.0, 1e6, 0.1, reads_loss=False)
        monitor, has_room = RankMonitor(self.timer, lambda: None), threading.Event()
        self.addCleanup(has_room.set)
        with mock.patch.object(sys.modules["torch"].cuda.Event, "record", lambda *_: has_room.wait()):
            # The host has got as far as a collective that the GPU has not reached.
            self.timer.timeline.part = COLLECTIVE
            self.assertEqual([monitor._whereabouts(None) for _ in range(2)], [{"phase": "device"}] * 2)

    def test_stream_waits_and_replayed_steps_are_seen(self):
        def wait_event(self, event):
            self.launch(event.seconds)

        def collective(seconds):
            return types.SimpleNamespace(seconds=seconds, query=lambda: not seconds)

        methods = {name: lambda _graph: None for name in ("capture_begin", "capture_end", "replay")}
        cuda = types.SimpleNamespace(CUDAGraph=type("CUDAGraph", (), methods), Stream=type("Stream", (), {"wait_event": wait_event}))
        reporter, monitor = Reporter(), RankMonitor(self.timer, lambda: None)
        reporter._task, reporter.on_step = None, self.timer.end_step
        with mock.patch.multiple(observer, timer=self.timer, monitor=monitor), mock.patch.object(steps, "reporter", reporter):
            steps.hook_graphs(cuda.CUDAGraph)
            timing.hook_streams(types.SimpleNamespace(cuda=cuda))
            forward, whole_step = cuda.CUDAGraph(), cuda.CUDAGraph()
            whole_step.capture_begin()
            steps.optimizer_stepped(object(), (), {})
            whole_step.capture_end()
            for _ in range(5):
                cuda.Stream.wait_event(Stream(1), collective(9.0))
                cuda.Stream.wait_event(self.stream, collective(0.25))
                forward.replay()
                whole_step.replay()
                self.stream.item()
        self.assertEqual((reporter.steps, monitor.failure, monitor.capturing), (5, "", None))
        self.assertEqual(self.last_parts(), [0.0, 0.0, 0.25])

    def test_autograds_thread_waits_for_collectives_of_other_streams(self):
        torch, graph = sys.modules["torch"], threading.local()
        torch._C._current_graph_task_id = lambda: getattr(graph, "id", -1)
        torch._C._cuda_getCurrentStream = lambda _device: (7,)
        torch.cuda.Stream = type("Stream", (), {"wait_event": lambda self, event: self.launch(event.seconds)})

        def backward_pass():
            graph.id = 1
            self.stream.launch(0.1)
            # FSDP's reduce-scatter, on a stream of its own.
            events = len(self.timer.timeline._marks or ())
            timing._end_wait(timing._waits("reduce_scatter")((), {}), None)
            self.assertEqual(len(self.timer.timeline._marks or ()), events)
            torch.cuda.Stream.wait_event(self.stream, types.SimpleNamespace(seconds=0.4, query=lambda: False))

        with mock.patch.multiple(observer, timer=self.timer, monitor=RankMonitor(self.timer, lambda: None)), ThreadPoolExecutor(1) as autograd:
            timing.hook_streams(torch)
            for _ in range(4):
                token = timing._begin_backward((), {})
                autograd.submit(backward_pass).result()
                timing._end_backward(token, None)
                self.timer.end_step()
                self.stream.item()
        self.assertEqual(self.last_parts(), [0.0, 0.1, 0.4])

    def test_declared_parts_are_timed_by_the_gpu(self):
        pace = Pace(lambda: self.stream.now)
        for _ in range(12):
            with pace.spending("compute"):
                self.stream.launch(0.3)
            with pace.spending("network"):
                self.stream.launch(0.1)
            pace.step(32)
            self.stream.item()
        totals = {name: round(value) for name, value in pace.message().items()}
        self.assertEqual(totals, {"total_ms": 4000, "compute_ms": 3000, "input_ms": 0, "network_ms": 1000, "samples": 320})
