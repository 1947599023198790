"""What a file's name suggests. Names are hints for saves that the job's writes do not explain yet, and are all read here."""

from __future__ import annotations

import functools
import re
from pathlib import Path
from typing import NamedTuple

#: Files that a program finds by itself, beside the model that it is told.
NO_MODEL = re.compile(r"(?<![a-z])(opt|optim|optimizer|ema|sched|scheduler|scaler|rng)(?![a-z])", re.IGNORECASE)
#: Written only when a metric has improved.
BEST = re.compile("best", re.IGNORECASE)
#: Transformers and Accelerate load a checkpoint without these.
OPTIONAL = re.compile(r"(rng_state|random_states)_(\d+|#)\.(pth|pkl)$")
#: Files that a program writes at any time, and needs no more.
LOG = re.compile(r"\.(log|out|err|csv|jsonl|png|jpe?g|gif|svg|pdf|mp4|wav|html)$|tfevents|(?<![a-z])logs?(?![a-z])[^/]*\.txt$")
#: Those too, and settings and metrics, which may or may not belong to a save.
TEXT = re.compile(rf"\.(json|ya?ml|toml|txt|py)$|{LOG.pattern}")
#: Samples or predictions, unless the job saves nothing else.
ARRAY = re.compile(r"\.npy$")

_TOKEN = re.compile(
    r"(?P<random>(?<![a-z\d])(?=[a-f]*\d)(?=\d*[a-f])[a-f\d]{8,}(?![a-z\d])|(?<=[=_-])\d+\.\d+(e-\d+)?(?![\d.]*$))"
    r"|(?P<run>(?<![a-z])(fold|seed|trial|stage)[-_=]?\d+)"
    r"|((?P<rank>(?<![a-z])(rank|shard|part|worker|node|gpu|proc|process|[tpmd]p)[-_=]?)"
    r"|(?P<counter>(step|epoch|iter|iteration|batch|update|(?<![a-z])(ep|ba))s?[-_=]?))?(?P<number>\d+)(?P<of>-of-\d+|_\d+\.distcp)?",
    re.IGNORECASE,
)


class Name(NamedTuple):
    """A name or path, taken apart."""

    #: Without its numbers, except those of folds and seeds.
    family: str
    numbers: tuple[int, ...]
    #: Positions in `numbers` that a word shows to be ranks, and those that it leaves open.
    ranks: frozenset[int]
    bare: frozenset[int]
    #: The numbers that may name a model, as in `resnet50-step90.pt`.
    model: tuple[int, ...]


@functools.lru_cache(maxsize=1 << 16)
def parse(name: str) -> Name:
    """Hashes and metrics, such as `loss=0.25`, are no numbers."""
    numbers: list[int] = []
    ranks, bare, in_words = set(), set(), []

    def replace(token: re.Match[str]) -> str:
        if not token["number"]:
            return token["run"] or "?"
        if token["rank"] or token["of"]:
            ranks.add(len(numbers))
        elif not token["counter"]:
            bare.add(len(numbers))
            if name[: token.start()][-1:].isalpha():
                in_words.append(len(numbers))
        numbers.append(int(token["number"]))
        return f"{token['rank'] or ''}{token['counter'] or ''}#{token['of'] or ''}"

    shape = _TOKEN.sub(replace, name)
    model = tuple(numbers[position] for position in in_words if position < len(numbers) - 1)
    return Name(shape, tuple(numbers), frozenset(ranks), frozenset(bare), model)


def _tells_apart(token: re.Match[str]) -> bool:
    """True for the number of a rank, or of one of a job's trainings."""
    return bool(token["run"] or token["rank"] or token["of"])


def family(name: str) -> str:
    """What the files of all saves and ranks have in common."""
    return parse(name).family


def series(name: str) -> str:
    """What the files of one rank have in common."""
    return _TOKEN.sub(lambda token: token[0] if _tells_apart(token) else re.sub(r"\d+", "0", token[0]), name)


def stem(path: Path) -> str:
    """Its name up to the first number."""
    return re.split(r"[-_=]?\d", path.name)[0]


def numbers(path: Path) -> list[int]:
    """Those in its name, to compare it with others of its series."""
    return [int(number) for number in re.findall(r"\d+", path.name)]


def may_be_of_rank(name: str) -> bool:
    """True if other ranks may write a file like it. A bare number counts only if it is 0, as in `rng_state_0.pth`."""
    parsed = parse(name)
    last, is_in_file_name = len(parsed.numbers) - 1, "#" in parsed.family.rpartition("/")[2]
    return bool(parsed.ranks) or is_in_file_name and last in parsed.bare and parsed.numbers[last] == 0


def preference(name: str) -> tuple[bool, ...]:
    """Least for the one to go on from: of `last.pt`, `best.pt` and `optimizer.pt`, the first."""
    name = name.lower()
    is_no_model = bool(NO_MODEL.search(name) or LOG.search(name) or re.search("replay_buffer|vecnormalize", name))
    return is_no_model, bool(TEXT.search(name) or ARRAY.search(name)), bool(BEST.search(name)), not re.search("last|latest", name), "checkpoint" not in name


def named_step(name: str, pattern: str = "*") -> int | None:
    """The number by which a program finds a checkpoint: what the pattern's `*` stands for, a step, or the last that counts up.

    Ranks, shards, dates, metrics such as `loss=0.25` and models such as `gpt2` have no such number.
    """
    if pattern.count("*") == 1 and (alone := re.fullmatch(re.escape(pattern).replace(r"\*", r"(\d+)"), name)):
        return int(alone[1])
    name = _TOKEN.sub(lambda token: "" if _tells_apart(token) else token[0], name.lower())
    name = re.sub(r"\de-\d+|(?<!\d)20\d\d-?(0[1-9]|1[0-2])-?[0-3]\d(?!\d)", "", name)
    found = re.findall(r"(?:step|iter|iteration|update|\bba)s?[-_=]?(\d+)", name)
    found = found or re.findall(r"(?:^|[-_=/]|(?<!\d)\.|checkpoint|ckpt|model|epoch)(\d+)(?![\da-z]|\.\d)", name)
    return int(found[-1]) if found else None
