"""A bigram language model over digits, and its task: to count on from the prompt."""

import torch

TOKENS, LENGTH = 10, 4


def new_model() -> torch.nn.Module:
    """Maps a token to the logits of the next one, which are uniform at first."""
    return torch.nn.Embedding.from_pretrained(torch.zeros(TOKENS, TOKENS), freeze=False)


def reward(sequences: torch.Tensor) -> torch.Tensor:
    """The share of each sequence's tokens that follow their predecessor."""
    return (sequences[:, 1:] == (sequences[:, :-1] + 1) % TOKENS).float().mean(1)
