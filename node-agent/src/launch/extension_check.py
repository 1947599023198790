"""Runs at the end of a build, in its environment. Fails if an extension of the job's own packages was not compiled.

Tasks import those packages from their own sources, which lack what the build has produced. So this also installs a finder for
the compiled modules, and lists the new files in `products` for the agent to link into uploads.
"""

import importlib.machinery
import json
import os
import re
import sys
import sysconfig
from pathlib import Path
from urllib.parse import unquote, urlparse

FINDER = """import importlib.util, sys

MODULES = %r


class BuiltModuleFinder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        return importlib.util.spec_from_file_location(name, MODULES[name]) if name in MODULES else None


sys.meta_path.insert(0, BuiltModuleFinder)
"""
SCRATCH_DIRS = re.compile(r"build|_skbuild|target|dist|__pycache__|\..*|.*\.egg-info")
LIBRARY = re.compile(r".*\.so(\.\d+)*")
SITE = Path(sysconfig.get_path("platlib"))


def read(path):
    return path.read_text(errors="replace") if path.is_file() else ""


def is_quoted_in(text, word):
    return f"'{word}'" in text or f'"{word}"' in text


def is_package(directory):
    return (directory / "__init__.py").is_file()


def files_in(project):
    for directory, subdirs, names in os.walk(project):
        subdirs[:] = [name for name in subdirs if not SCRATCH_DIRS.fullmatch(name) or is_package(Path(directory, name))]
        yield from (Path(directory, name) for name in names)


def installed_files(project):
    """The files in the project's RECORD, or None if it is not installed."""
    for origin in SITE.glob("*.dist-info/direct_url.json"):
        if Path(unquote(urlparse(json.loads(read(origin))["url"]).path)).resolve() == project.resolve():
            return [SITE / line.rsplit(",", 2)[0] for line in read(origin.with_name("RECORD")).splitlines()]
    return None


def module_names(file, root):
    """The names by which a file below `root` may be imported."""
    stem, _, suffix = file.name.partition(".")
    is_extension = "." + suffix in importlib.machinery.EXTENSION_SUFFIXES and not (suffix == "so" and stem.startswith("lib"))
    if not (is_extension or (suffix == "py" and is_package(file.parent))):
        return
    parts = file.relative_to(root).parts[:-1] + (() if stem == "__init__" else (stem,))
    for depth in range(len(parts[:1] if root == SITE else parts)):
        if depth == 0 or (not is_package(root.joinpath(*parts[:depth])) and (depth == 1 or is_package(file.parent))):
            yield ".".join(parts[depth:])


def has_opted_out(setup):
    """True if the job sets a variable of setup.py such as BUILD_CUDA=0 or NO_EXTENSIONS=1."""
    for name, value in os.environ.items():
        if is_quoted_in(setup, name) and name not in ("CUDA_VISIBLE_DEVICES", "DEBUG"):
            is_off = value.lower() in ("0", "false", "off", "no")
            if is_off != bool(re.search(r"(^|_)(NO|SKIP|DISABLE|WITHOUT|PURE)(_|$)", name)):
                return True
    return False


def find_problem(project, files, libraries, log, for_gpus):
    """setuptools lets a build go on without an extension. The other backends fail by themselves."""
    setup = read(project / "setup.py")
    declared = setup + read(project / "pyproject.toml")
    stems = {library.name.partition(".")[0] for library in libraries}
    packages = {file.parent.name for file in files if file.name == "__init__.py"}
    for name in re.findall(r"building '([\w./]+)' extension", log):
        parts = re.split(r"[./]", name)
        is_own = (len(parts) > 1 and parts[0] in packages) or is_quoted_in(declared, name)
        if is_own and parts[-1] not in stems:
            return f"extension {name} has failed to compile"
    suffixes = {file.suffix for file in files}
    has_sources = suffixes & {".c", ".cc", ".cpp", ".cxx", ".cu", ".pyx", ".rs"}
    if libraries or not has_sources or not re.search(r"ext_modules|rust_extensions", setup) or has_opted_out(setup):
        return None
    if ".cu" in suffixes:
        cause = ", and there is no CUDA toolkit (nvcc)" if "BERTH_LACKS_NVCC" in os.environ else ""
        return f"it has compiled none of its CUDA sources{cause}" if for_gpus else None
    # Such a setup.py may compile only on request, or only for another system.
    is_conditional = re.search(r"environ|getenv|sys\.argv|sys\.platform|platform\.system|os\.name", setup)
    return None if is_conditional else "it has compiled none of its extensions"


def main(root, inputs, compiled_dirs, for_gpus, allow_fallback):
    began = (Path(root) / "constraints.txt").stat().st_ctime_ns
    log = read(Path(root) / "compile.log")
    modules, products, problems = {}, [], []
    for project in map(Path, compiled_dirs.splitlines()):
        files = list(files_in(project))
        new = [file for file in files if file.lstat().st_ctime_ns > began]
        new = [file for file in new if LIBRARY.fullmatch(file.name) or (file.suffix == ".py" and is_package(file.parent))]
        recorded = installed_files(project)
        in_site = [file for file in recorded or [] if LIBRARY.fullmatch(file.name)]
        for base, found in (project, new), (SITE, in_site):
            modules.update({name: str(file) for file in found for name in module_names(file, base)})
        products += [str(file.relative_to(inputs)) for file in new]
        libraries = in_site + [file for file in new if file.suffix != ".py"]
        label = project.relative_to(inputs) if project != Path(inputs) else "your project"
        problem = recorded is not None and find_problem(project, files, libraries, log, for_gpus)
        if problem:
            problems.append(f"berth: in {label}, {problem}")
        elif recorded is not None and "BERTH_LACKS_NVCC" in os.environ and any(file.suffix == ".cu" for file in files):
            print(f"berth: {label} has CUDA sources, but there is no CUDA toolkit (nvcc) here to compile them")
    (Path(root) / "products").write_text("".join(f"{path}\n" for path in products))
    if modules:
        (SITE / "_berth_built.py").write_text(FINDER % modules)
        (SITE / "0-berth-built.pth").write_text("import _berth_built\n")
    for problem in problems:
        print(problem, flush=True)
    if problems and not allow_fallback:
        sys.exit("berth: add missing files to setup.inputs, or set setup.allow_fallback = true to run without the extension")


main(*sys.argv[1:])
