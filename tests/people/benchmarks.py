"""What images and datasets cost a start, each beside the same work without Berth."""

import os
import statistics
import time
from pathlib import Path

from cluster import Scenario
from images import Registry, root_file_system

NODES = 10
BYTES = 10**9


def seconds(work):
    began = time.monotonic()
    work()
    return time.monotonic() - began


class Gang(Scenario):
    """Ten nodes start a gang with an image of 1 GB."""

    @classmethod
    def setUpClass(cls):
        cls.begin()

    def test_pulls(self):
        apptainer, ada = os.environ["APPTAINER"], self.ada
        ada.patience = 1800
        for node in range(1, NODES + 1):
            self.cluster.agent(f"n{node}", f'store.runtime = "{apptainer}"')
        with Registry(root_file_system(Path("/srv/large"))) as registry:
            image, layer = registry.push("team/large", "large", BYTES)
            first, again = (seconds(lambda: ada.run("true", image=image, workers=NODES, cpus=3)) for _ in range(2))
            pulls, copies = registry.pulls[layer], self.cluster.count("from another node")
            ada.env.update(TMPDIR=ada.dir, PATH=f"{Path(apptainer).parent}:{os.environ['PATH']}")
            alone = seconds(lambda: ada(f"apptainer -s pull --disable-cache --no-https own.sif {image}"))
        print(
            f"\nfirst gang  {first:6.1f} s  {pulls} pull, {copies} copies; {first / alone:.1f} times one `apptainer pull`"
        )
        print(f"next gang   {again:6.1f} s\none pull    {alone:6.1f} s")
        self.assertEqual((pulls, copies), (1, NODES - 1))


class Start(Scenario):
    """`berth bench run`, with a small image that the node has."""

    @classmethod
    def setUpClass(cls):
        cls.begin()

    def test_costs(self):
        root = self.admin
        root.patience = 600
        root.env = {"PATH": f"{Path(os.environ['APPTAINER']).parent}:{os.environ['PATH']}"}
        root(f"apptainer -s build small.sif {root_file_system(Path('/srv/small'))}")
        print("\n" + root("berth bench run --image small.sif"))
        alone = statistics.median(seconds(lambda: root("apptainer -s exec --userns small.sif sh -c :")) for _ in range(21))
        print(f"`apptainer exec` alone: {alone * 1000:.0f} ms")


class Datasets(Scenario):
    """Three nodes read a dataset of 1 GB in one job after the other."""

    @classmethod
    def setUpClass(cls):
        cls.begin()

    def test_fetches(self):
        self.admin(f"mkdir /srv/set && head -c {BYTES} /dev/urandom | split -b 1000000 - /srv/set/")
        for node in range(1, 4):
            self.cluster.agent(f"n{node}", 'store.fetch_dataset = "/usr/lib/berth-agent/fetch-dataset"')
        keys = {"datasets": {"train": "/srv/set"}, "workers": 3, "cpus": 3}
        fetches = []
        for name, person in (("first job", self.ada), ("next job", self.ada), ("another's", self.bob)):
            took = seconds(lambda who=person: who.run("test -f $BERTH_DATASET_TRAIN/aa", **keys))
            fetches.append(self.cluster.count("a dataset was fetched") - sum(fetches))
            print(f"\n{name:10} {took:6.2f} s  {fetches[-1]} fetches", end="")
        alone = seconds(lambda: self.ada("for n in 1 2 3; do cp -r /srv/set $n & done; wait; sync -f ."))
        print(f"\nthree `cp` {alone:6.2f} s")
        self.assertEqual(fetches, [3, 0, 0])
