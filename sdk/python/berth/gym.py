"""Job placement as a Gymnasium environment with action masks. See docs/reference/gymnasium.md."""

from __future__ import annotations

import operator
import os
import sys
from collections.abc import Sequence
from typing import Any, Literal, SupportsIndex

try:
    import gymnasium
    import numpy as np
    from numpy.typing import NDArray
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(f"berth.gym needs {error.name}: pip install gymnasium", name=error.name) from error

from .env_process import EnvProcess, find_trainer

__all__ = ["ENV_ID", "PlacementEnv"]

#: The prefix makes Gymnasium import this module, which the workers of a vector environment have not done.
ENV_ID = "berth.gym:berth/Placement-v0"


class PlacementEnv(gymnasium.Env[NDArray[np.float32], SupportsIndex]):
    """Each step starts one job on one of the offered placements, or lets it wait.

    An observation has a row for each offer, padded with zeros. Action `i` takes row `i`, and `wait_action` waits.
    The rule's action replaces a masked one, unless `strict` makes that an error.

    Workloads are generated, unless `workload` holds options of `berth-sim run`, such as `["--trace", "backup"]`.
    `max_jobs` limits each episode to a window of consecutive jobs. Nothing is rendered, whatever `render_mode` says.
    """

    def __init__(
        self,
        *,
        objective: Literal["completion-time", "slowdown"] = "completion-time",
        max_jobs: int | None = None,
        workload: Sequence[str | os.PathLike[str]] = (),
        strict: bool = False,
        binary: str | os.PathLike[str] | None = None,
        render_mode: str | None = None,
    ) -> None:
        if isinstance(workload, (str, os.PathLike)):
            raise TypeError('workload must be a list of options, such as ["--trace", "jobs.csv", "--cluster", "venus"]')
        self._command = [find_trainer(binary), "env", f"--objective={objective}"]
        if max_jobs is not None:
            self._command.append(f"--max-jobs={max_jobs}")
        if workload:
            self._command += ["replay", *(os.fspath(word) for word in workload)]
        self._strict = strict
        process = EnvProcess(self._command)
        sys.stderr.write(process.stderr())
        self._process: EnvProcess | None = process
        #: The requests of this episode, which bring a new process to the same state.
        self._history: list[dict[str, Any]] = []
        self._decision: dict[str, Any] | None = None

        handshake = process.handshake
        #: The columns of an observation. Those of the context come first, and are the same for all offers.
        self.feature_names: tuple[str, ...] = (*handshake["context_features"], *handshake["offer_features"])
        #: The width of the network that `berth-train import` accepts.
        self.hidden_units: int = handshake["hidden_units"]
        self.wait_action: int = handshake["max_offers"]
        self._shape = (self.wait_action, len(self.feature_names))
        bound = handshake["max_feature"]
        self.observation_space = gymnasium.spaces.Box(-bound, bound, self._shape, np.float32)
        self.action_space = gymnasium.spaces.Discrete(self.wait_action + 1)

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[NDArray[np.float32], dict[str, Any]]:
        """Begins the workload of this seed. Without a seed, it draws one from `np_random`."""
        seed = None if seed is None else operator.index(seed)
        super().reset(seed=seed)
        if seed is None:
            seed = int(self.np_random.integers(2**63))
        self._history = []
        self._decision = None
        reply = self._call({"reset": seed})
        return self._observation(), {**self._info(reply), "seed": seed}

    def step(self, action: SupportsIndex) -> tuple[NDArray[np.float32], float, bool, bool, dict[str, Any]]:
        if self._decision is None:
            raise gymnasium.error.ResetNeeded("no episode is running; call reset() first")
        # Policies return arrays and tensors of one element.
        index = operator.index(action.item() if hasattr(action, "item") else action)
        if not 0 <= index <= self.wait_action:
            raise ValueError(f"action {index} is not in {self.action_space}")
        was_masked = not self.action_masks()[index]
        if was_masked:
            if self._strict:
                raise ValueError(f"action {index} is masked; pass action_masks() to the policy")
            index = self._rule_action()
        reply = self._call({"step": "wait" if index == self.wait_action else index})
        info = {**self._info(reply), "was_masked": was_masked, "rule_reward": float(reply["rule_reward"])}
        return self._observation(), float(reply["reward"]), self._decision is None, False, info

    def action_masks(self) -> NDArray[np.bool_]:
        """True for each allowed action. Between episodes only waiting is, since an empty mask breaks a softmax."""
        mask = np.zeros(self.wait_action + 1, np.bool_)
        mask[self.wait_action] = self._decision is None or self._decision["may_wait"]
        if self._decision is not None:
            mask[: len(self._decision["offers"])] = True
        return mask

    def close(self) -> None:
        if self._process is not None:
            self._process.close()

    def __getstate__(self) -> dict[str, Any]:
        """A copy starts its own process when it is first used."""
        return {**self.__dict__, "_process": None, "_history": list(self._history)}

    def _call(self, request: dict[str, Any]) -> dict[str, Any]:
        if self._process is None or not self._process.is_usable:
            process = EnvProcess(self._command)
            for earlier in self._history:
                process.call(earlier)
            self._process = process
        reply = self._process.call(request)
        self._history.append(request)
        self._decision = reply.get("decision")
        return reply

    def _rule_action(self) -> int:
        if self._decision is None or self._decision["rule_action"] == "wait":
            return self.wait_action
        return int(self._decision["rule_action"])

    def _observation(self) -> NDArray[np.float32]:
        rows = np.zeros(self._shape, np.float32)
        if self._decision is not None:
            for index, offer in enumerate(self._decision["offers"]):
                rows[index] = self._decision["context"] + offer
        return rows

    def _info(self, reply: dict[str, Any]) -> dict[str, Any]:
        return {
            # `Discrete.sample` accepts no other dtype.
            "action_mask": self.action_masks().astype(np.int8),
            "rule_action": self._rule_action(),
            "time_s": float(reply["time_s"]),
            **reply.get("result", {}),
        }


# Gymnasium's default wrappers would hide `action_masks`.
gymnasium.register(ENV_ID.partition(":")[2], "berth.gym:PlacementEnv", order_enforce=False, disable_env_checker=True)
