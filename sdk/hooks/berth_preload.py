"""Imports a recipe's libraries in a standby, and tells whether a program would have got the same by importing them itself.

A package is left out if its import depends on what is not known yet, or leaves something behind that a fork cannot copy. Imports cannot
be undone, so the standby then begins again, and stops before that package.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
import traceback
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NoReturn

#: Variables that differ between tasks or attempts.
VOLATILE = re.compile(
    r"(BERTH|SLURM|SLURMD|TORCHELASTIC|OMPI|PMI|PMIX|MPI|HOROVOD|JSM|GROUP|ROLE|MASTER)_"
    r"|(LOCAL_|NODE_|CROSS_)?(RANK|WORLD_SIZE)$|\w+_VISIBLE_DEVICES$"
)
#: Variables that are read where it cannot be seen: by the loader, by Python, by compiled libraries, or among all others.
UNSEEN = re.compile(
    r"(OMP|GOMP|KMP|MKL|OPENBLAS|BLIS|NUMEXPR|LD|MALLOC|GLIBC|ATEN|ONEDNN|DNNL|GLOG|TF|XLA|JAX|ARROW|TQDM|FSSPEC|LC)_"
    r"|PYTHON(?!PATH|UNBUFFERED)|TORCH_(CPP|SHOW|DISTRIBUTED_DEBUG)|PYTORCH_\w*ALLOC_CONF$|LANG$|TZ$"
)
#: Importing them joins a job's other processes, or changes what is imported after them.
NEVER = ("mpi4py", "horovod", "gevent", "eventlet", "unsloth", "pycuda")
#: Files and libraries through which GPUs are found. A standby has none, so it would get another answer than a task.
OF_GPUS = re.compile(r"^/dev/(nvidia|kfd|dri)|^/proc/driver/nvidia|^/sys/class/kfd|lib(cuda|nvidia-ml|amd_smi|rocm_smi64)\.so")
#: Modules that start programs only to ask about the host.
ASK_THE_HOST = ("ctypes.util", "platform", "numpy.testing._private.utils")
CAPTURE = os.O_RDWR | os.O_CREAT | os.O_TRUNC
#: Libraries set them if they are missing, and not with `setdefault`.
DEFAULTS = ("TORCHINDUCTOR_CACHE_DIR",)
#: Their owners start them again after a fork.
SAFE_THREADS = ("jemalloc_bg_thd",)
#: Modules that note the process's rank at their import, and how they find it.
RANKS: dict[str, Callable[[Any], int]] = {
    "lightning.fabric.utilities.rank_zero": lambda module: module._get_rank() or 0,
    "lightning_fabric.utilities.rank_zero": lambda module: module._get_rank() or 0,
    "torchmetrics.utilities.prints": lambda _: int(os.environ.get("LOCAL_RANK", "0")),
}


class Libraries:
    """What has been imported, and what that has depended on. `leave_out` gets packages and a reason, and does not return."""

    def __init__(self, recipe: dict[str, Any], left_out: dict[str, str], leave_out: Callable[[list[str], str], NoReturn]) -> None:
        self._recipe, self._begin_without = recipe, leave_out
        self.left_out = left_out
        self._barred = {*NEVER, *recipe["own"], *left_out}
        #: Variables that were read.
        self.read: set[str] = set()
        #: Variables that libraries have set.
        self.set: dict[str, str] = {}
        self._first = dict(os.environ)
        # What a library would have set itself. A launcher that imports it hands that down, and a copy of one does not.
        self._defaults = {name for name in DEFAULTS if name in self._first}
        self._sought: set[str] = set()
        self._sweepers: set[str] = set()
        self._stamps: dict[str, tuple[int, ...] | None] = {}
        self._is_watching, self._package = False, ""
        self._streams: dict[int, int] = {}
        # The module of a launcher, while it is imported.
        self._launcher: str | None = None
        #: What the imports have written to standard output and error. Each copy writes it again.
        self.output: dict[int, bytes] = {}
        #: The installed packages that the program asks for and gets.
        self.packages: list[str] = []

    def load(self) -> None:
        """Imports them all."""
        with self._watching():
            with self._capturing():
                for name, names in self._recipe["preamble"]:
                    package = name.partition(".")[0]
                    # A package that is left out may prepare the later ones.
                    if package in self._barred:
                        break
                    self._import(name, names)
                    if package in self._recipe["packages"] and package not in self.packages:
                        self.packages.append(package)
            # A launcher must not bring in what the program imports only later.
            self._barred.update(set(self._recipe["packages"]) - set(sys.modules))
            for name in self._recipe["launchers"].values():
                if name.partition(".")[0] in self.packages and name not in self.left_out:
                    self._launcher = name
                    self._import(name, [])
        self.set = {name: value for name, value in os.environ.items() if self._first.get(name) != value or name in self._defaults}
        files = (getattr(module, "__dict__", {}).get("__file__") for module in list(sys.modules.values()))
        # A directory of packages changes when one is installed.
        packages = [entry for entry in sys.path if entry.endswith("-packages")]
        self._stamps = {file: _stamp(file) for file in [*files, *packages] if isinstance(file, str) and os.path.isabs(file)}

    def _import(self, name: str, names: list[str]) -> None:
        package, sockets, had_driver = name.partition(".")[0], _sockets(), _has_driver()
        self._package = package
        try:
            __import__(name, fromlist=names)
        except BaseException as error:  # noqa: BLE001 - whatever it is, the program has to meet it itself
            self._leave_out(f"its import has raised {type(error).__name__}")
        if _has_threads() or _sockets() > sockets:
            self._leave_out("its import starts a thread or opens a socket or a GPU")
        # PyTorch's ways to the driver are watched, and its libraries may load it without a call.
        if _has_driver() and not had_driver and package != "torch":
            self._leave_out("its import loads the driver of GPUs")

    def _leave_out(self, why: str) -> NoReturn:
        """Begins again without the import that is under way."""
        self._release_streams()
        self._begin_without([self._launcher or self._package], why)

    @contextlib.contextmanager
    def _capturing(self) -> Iterator[None]:
        files = {number: os.open(os.path.join(self._first["BERTH_TASK_DIR"], f"imports.{number}"), CAPTURE, 0o600) for number in (1, 2)}
        for number, file in files.items():
            self._streams[number] = os.dup(number)
            os.dup2(file, number)
        yield
        self._release_streams()
        for number, file in files.items():
            self.output[number] = os.pread(file, os.fstat(file).st_size, 0)
            os.close(file)

    def _release_streams(self) -> None:
        while self._streams:
            number, kept = self._streams.popitem()
            os.dup2(kept, number)
            os.close(kept)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self._is_watching:
            return
        if event in ("open", "os.listdir", "os.scandir", "glob.glob", "ctypes.dlopen") and OF_GPUS.search(str(arguments[0])):
            self._leave_out("its import asks for GPUs")
        if event in ("subprocess.Popen", "os.system", "os.posix_spawn"):
            callers = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(sys._getframe()))
            if not any(name in ASK_THE_HOST for name in callers):
                self._leave_out("its import runs a program")

    def changed_file(self) -> str | None:
        """One of the libraries that is not as it was."""
        return next((file for file, stamp in self._stamps.items() if _stamp(file) != stamp), None)

    def other_variable(self, env: dict[str, str], is_launcher: bool) -> str | None:
        """One with which the imports could have gone otherwise. A launcher makes no use of the libraries' settings."""
        for name in sorted({*env, *self._first, *self.read}):
            matters = UNSEEN.match(name) if not is_launcher else name.startswith(("LD_", "PYTHON")) and UNSEEN.match(name)
            is_read = name in self.read and not is_launcher and not VOLATILE.match(name)
            if name in self._defaults and name not in env:
                continue
            if (matters or is_read) and env.get(name) not in (self._first.get(name), self.set.get(name, self._first.get(name))):
                return name
        return None

    def hidden_module(self, directory: str) -> str | None:
        """One that the program would find in its own directory instead."""
        with contextlib.suppress(OSError):
            for entry in os.scandir(directory):
                name, _, kind = entry.name.partition(".")
                is_module = kind in ("py", "pyc") or kind.endswith("so") or os.path.exists(f"{entry.path}/__init__.py")
                is_loaded = name in sys.modules and name != "__main__" and not name.startswith(("berth", "sitecustomize"))
                if is_module and (is_loaded or name in self._sought):
                    return entry.name
        return None

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> None:
        """Python asks this before each import."""
        if name in self._barred:
            self._leave_out(f"it imports {name}")
        self._sought.add(name)
        if name == "torch.cuda":
            self._bar_cuda(sys.modules.get("torch._C"))

    def _bar_cuda(self, torch: object) -> None:
        def refuse(*_args: object) -> NoReturn:
            self._leave_out("its import asks for GPUs")

        self._cuda = {name: getattr(torch, name) for name in ("_cuda_getDeviceCount", "_cuda_init") if hasattr(torch, name)}
        for name in self._cuda:
            setattr(torch, name, refuse)

    @contextlib.contextmanager
    def _watching(self) -> Iterator[None]:
        kind: Any = type(os.environ)
        get, sweep, default, self._cuda = kind.__getitem__, kind.__iter__, kind.setdefault, {}

        def getting(environ: Any, name: Any) -> Any:
            self._note(os.fsdecode(name))
            return get(environ, name)

        def sweeping(environ: Any) -> Any:
            self._sweepers.update(_modules()[:1])
            return sweep(environ)

        def defaulting(environ: Any, name: Any, value: Any) -> Any:
            if name not in self.read and self._first.get(name) == value:
                self._defaults.add(name)
            return default(environ, name, value)

        kind.__getitem__, kind.__iter__, kind.setdefault = getting, sweeping, defaulting
        sys.meta_path.insert(0, self)
        sys.addaudithook(self._audit)
        self._is_watching = True
        yield
        self._is_watching = False
        sys.meta_path.remove(self)
        kind.__getitem__, kind.__iter__, kind.setdefault = get, sweep, default
        for name, function in self._cuda.items():
            setattr(sys.modules["torch._C"], name, function)

    def _note(self, name: str) -> None:
        reader = next(iter(_modules()), "")
        if reader in self._sweepers and name in self._first:
            return
        if not VOLATILE.match(name):
            self.read.add(name)
        elif reader not in RANKS:
            self._leave_out(f"its import reads {name}")


def changed_code(files: dict[str, int]) -> str | None:
    """One of the program's own files that is not as it was. It may import other libraries now, or prepare them otherwise."""
    for file, checksum in files.items():
        try:
            if zlib.crc32(Path(file).read_bytes()) != checksum:
                return file
        except OSError:
            return file
    return None


def _modules() -> list[str]:
    """Those that are being imported, the innermost first."""
    names, frame = [], sys._getframe(1)
    while frame.f_back is not None:
        if frame.f_code.co_name == "<module>":
            names.append(str(frame.f_globals.get("__name__")))
        frame = frame.f_back
    return names


def _stamp(file: str) -> tuple[int, ...] | None:
    try:
        found = os.stat(file)
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_mtime_ns


def _sockets() -> int:
    count = 0
    for entry in os.scandir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            count += os.readlink(entry.path).startswith(("socket:", "/dev/nvidia", "/dev/kfd"))
    return count


def _has_driver() -> bool:
    return b"/libcuda.so" in Path("/proc/self/maps").read_bytes()


def _has_threads() -> bool:
    def count() -> int:
        names = []
        for task in Path("/proc/self/task").iterdir():
            with contextlib.suppress(OSError):
                names.append((task / "comm").read_text().strip())
        return sum(name not in SAFE_THREADS for name in names)

    if count() == 1:
        return False
    # The pool of OpenBLAS ends before a fork, and comes back when it is needed.
    if (child := os.fork()) == 0:
        os._exit(0)
    os.waitpid(child, 0)
    return count() > 1
