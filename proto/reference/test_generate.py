"""The check fails for what is added without a description."""

from __future__ import annotations

import shutil
import tempfile
import unittest
from pathlib import Path

from generate import Reference

ROOT = Path(__file__).resolve().parents[2]
PROTO = """// New things.
syntax = "proto3";
package berth.v1;
// Has one call.
service Things { rpc Get(Thing) returns (Thing); }
message Thing {
  Colour bare = 1;
  // The thing's size.
  uint32 size = 2;
  // In grams.
  uint32 weight = 3;
}
enum Colour { COLOUR_UNSPECIFIED = 0; COLOUR_RED = 1; }
message NotPublic { uint32 bare = 1; }
"""
RUST = 'fn new() { error("THING_BROKEN"); event("thing.made"); }\n#[cfg(test)]\nmod tests { error("IN_A_TEST"); }\n'


class Check(unittest.TestCase):
    def test_missing_descriptions_are_named(self) -> None:
        with tempfile.TemporaryDirectory() as name:
            root = Path(name)
            for directory in ("proto", "scheduler", "simulations/src"):
                shutil.copytree(ROOT / directory, root / directory)
            (root / "proto/berth/v1/things.proto").write_text(PROTO)
            (root / "scheduler/state/src/apply/things.rs").write_text(RUST)
            with (root / "proto/reference/events.txt").open("a") as events:
                events.write("  thing.gone Nothing emits it.\n")
            reference = Reference(root)
            reference.pages()
        expected = {"Things.Get", "Thing.bare", "Thing.size", "Colour.COLOUR_RED", "THING_BROKEN", "thing.made", "thing.gone"}
        self.assertEqual({problem.split()[0] for problem in reference.problems}, expected)
