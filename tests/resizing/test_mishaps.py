"""Overflows, lost peers and early stops cost no work. NCCL needs GPUs, so what is asked of it is checked on mocks."""

import importlib
import os
import sys
import unittest
from unittest import mock

from cluster import ROOT, Cluster

PROGRAMS = ROOT / "tests/resizing/programs"


class Mishaps(unittest.TestCase):
    def test_powersgd_skips_only_the_steps_that_overflow(self):
        with Cluster() as cluster:
            job = cluster.submit(f"PYTHONPATH=. python {PROGRAMS}/overflow.py", workers=2, gradient_compression="powersgd")
            job.wait()
            self.assertIn("compressed with powersgd", job.logs())
            self.assertIn("scale 256.0", job.logs())

    def test_a_survivor_and_a_break_save(self):
        with Cluster(gpus=1) as cluster:
            job = cluster.submit(f"python {PROGRAMS}/mishaps.py", workers=2)
            job.settled()
            (job.work / "settled").touch()
            self.assertEqual(job.wait()["past_attempts"][-1]["resumed_step"], 10, job.story())
            self.assertIn("saved a checkpoint at step 23", job.events())


class Nccl(unittest.TestCase):
    def group(self, version: tuple[int, ...], survives: bool, methods=("abort", "_group_start", "_group_end")):
        self.torch = mock.MagicMock(__version__="9.0")
        self.torch.distributed.ProcessGroupNCCL = mock.Mock(spec=methods)
        self.torch.cuda.nccl.version.return_value = version
        self.enterContext(mock.patch.dict(os.environ, clear=True))
        with mock.patch.dict(sys.modules, {"torch": self.torch, "torch.distributed": self.torch.distributed}), mock.patch("sys.path", [str(ROOT / "sdk/python"), *sys.path]):
            from berth.group import Group
        return Group(mock.Mock(type="cuda"), survives)

    def test_its_error_handling_stays_where_no_loss_is_survived(self):
        for case in (((2, 25, 1), True), ((2, 27, 3), False), ((2, 27, 3), True, ["abort"])):
            self.assertFalse(self.group(*case).survives)
            self.assertEqual(dict(os.environ), {})

    def test_it_connects_at_once_and_all_groups_are_aborted_together(self):
        group, calls = self.group((2, 26, 2), True), mock.Mock()
        self.assertEqual(os.environ["TORCH_NCCL_NONBLOCKING_TIMEOUT"], "300")
        group.form(None)
        self.torch.zeros.assert_called_with(1, device=group._device)
        dist, other = self.torch.distributed, mock.Mock()
        dist.group.WORLD._get_backend, other._get_backend = lambda _: calls.default, lambda _: calls.other
        dist.distributed_c10d._world.pg_names = [dist.group.WORLD, other]
        group.abort()
        self.assertEqual([call[0] for call in calls.mock_calls], ["default._group_start", "other.abort", "default.abort", "default._group_end"])

    def test_backend_of_this_pytorch_is_aborted_and_gets_the_gpu_of_the_model(self):
        real = importlib.import_module("torch.distributed").ProcessGroupNCCL
        for failure, calls in ((None, ["_start_coalescing", "abort", "_end_coalescing"]), (RuntimeError, ["_start_coalescing", "abort"])):
            group, backend = self.group((2, 32, 3), True, dir(real)), mock.Mock(spec=real)
            backend._start_coalescing.side_effect = failure
            group.form(None)
            dist = self.torch.distributed
            self.assertIs(dist.init_process_group.call_args.kwargs["device_id"], group._device)
            dist.group.WORLD._get_backend, dist.distributed_c10d._world.pg_names = lambda _, backend=backend: backend, [dist.group.WORLD]
            group.abort()
            self.assertEqual([call[0] for call in backend.mock_calls], calls)
