"""How long ten nodes take to start a gang with an image of 1 GB, beside one pull by Apptainer itself."""

import os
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
