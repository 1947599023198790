"""Stands in for Hadoop's `yarn` where no Hadoop can be installed: the same commands, configuration and connections, for `wordcount`."""

from __future__ import annotations

import collections
import contextlib
import json
import os
import shutil
import socket
import sys
import threading
import time
import xml.etree.ElementTree as xml
from pathlib import Path


def setting(name: str) -> str:
    for file in Path(os.environ["HADOOP_CONF_DIR"]).glob("*-site.xml"):
        for known in xml.parse(file).getroot():
            if known.findtext("name") == name:
                return known.findtext("value") or ""
    sys.exit(f"{name} is not configured")


def address(name: str) -> tuple[str, int]:
    host, port = setting(name).rsplit(":", 1)
    return host, int(port)


def resource_manager() -> None:
    """Gives the parts of a job to the node managers in turn."""
    nodes: list[tuple[str, object]] = []
    tracker = socket.create_server(address("yarn.resourcemanager.resource-tracker.address"))
    clients = socket.create_server(address("yarn.resourcemanager.address"))

    def register() -> None:
        while True:
            stream = tracker.accept()[0].makefile("rw")
            if name := stream.readline().strip():
                nodes.append((name, stream))

    threading.Thread(target=register, daemon=True).start()
    while True:
        stream = clients.accept()[0].makefile("rw")
        parts = json.loads(stream.readline())
        total: collections.Counter[str] = collections.Counter()
        while parts:
            while len(nodes) < int(os.environ["BERTH_TASKS"]):
                time.sleep(0.01)
            name, node = nodes.pop(0)
            # The part of a lost node manager goes to the next one.
            with contextlib.suppress(OSError, ValueError):
                print(parts[-1], file=node, flush=True)
                total.update(json.loads(node.readline()))
                parts.pop()
                nodes.append((name, node))
        print(json.dumps([total, sorted(name for name, _ in nodes)]), file=stream, flush=True)


def node_manager() -> None:
    stream = socket.create_connection(address("yarn.resourcemanager.resource-tracker.address")).makefile("rw")
    print(setting("yarn.nodemanager.hostname"), file=stream, flush=True)
    for part in stream:
        words = collections.Counter(Path(part.strip()).read_text().split())
        print(json.dumps(words), file=stream, flush=True)


def jar(file: str, program: str, source: str, result: str) -> None:
    assert Path(file).is_file() and program == "wordcount", (file, program)
    stream = socket.create_connection(address("yarn.resourcemanager.address")).makefile("rw")
    parts = [str(path.absolute()) for path in sorted(Path(source).iterdir())]
    print(json.dumps(parts), file=stream, flush=True)
    total, nodes = json.loads(stream.readline())
    Path(result).mkdir()
    lines = "".join(f"{word}\t{count}\n" for word, count in sorted(total.items()))
    (Path(result) / "part-r-00000").write_text(lines)
    print(f"Job completed successfully on {len(nodes)} nodes: to {total['to']}", flush=True)
    if "PAUSE" in os.environ:
        time.sleep(5 * float(os.environ["PAUSE"]))
        shutil.rmtree(result)
        os.execv(sys.executable, [sys.executable, *sys.argv])


commands = {"resourcemanager": resource_manager, "nodemanager": node_manager, "jar": jar}
commands[sys.argv[1]](*sys.argv[2:])
