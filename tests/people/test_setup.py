"""Environments that are built under people's own accounts, on the node and in an image."""

import os
from pathlib import Path

from cluster import Scenario
from images import Registry, root_file_system

SCRIPT = """
cd "$BERTH_SETUP_DIR/env/bin"
printf '#!/bin/sh\\necho %s %s\\n' "$(id -u)" "$(cat /etc/image || echo outside)" > built-by
chmod +x built-by
"""


class Setup(Scenario):
    @classmethod
    def setUpClass(cls) -> None:
        cls.begin()
        cls.cluster.agent("n1", f'store.runtime = "{os.environ["APPTAINER"]}"\n')

    def test_environment_belongs_to_its_account_and_image(self) -> None:
        registry = Registry(root_file_system(Path("/srv/setup-image"), "rm", "mv", "sed", "chmod"))
        self.addCleanup(registry.server_close)
        image, _ = registry.push("team/base", "base")
        for person, other, keys, place in [
            (self.ada, self.bob, {}, "outside"),
            (self.ada, self.bob, {"image": image}, "inside"),
            (self.bob, self.ada, {"image": image}, "inside"),
        ]:
            with self.subTest(account=person.account, place=place):
                *_, built_by, program = person.run("built-by; command -v built-by", setup={"script": SCRIPT}, **keys).splitlines()
                self.assertEqual(built_by, f"{person('id -u')} {place}")
                self.assertIn("Permission denied", other.fails(f"cat {program}"))
