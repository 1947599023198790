"""A generation server in the place of vLLM: it samples completions, takes new weights, and never exits."""

from __future__ import annotations

import json
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import torch
from bigram import LENGTH, new_model

model = new_model().requires_grad_(False)


def generate(prompts: list[int], seed: int | None) -> list[list[int]]:
    """Each prompt with its completion, which is greedy without a seed."""
    tokens = [torch.tensor(prompts)]
    generator = torch.Generator().manual_seed(seed or 0)
    for _ in range(LENGTH):
        chances = model(tokens[-1]).softmax(1)
        tokens.append(chances.argmax(1) if seed is None else chances.multinomial(1, generator=generator)[:, 0])
    return torch.stack(tokens, 1).tolist()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.answer(200 if self.path == "/health" else 404)

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/weights":
            model.load_state_dict({name: torch.tensor(values) for name, values in body.items()})
            self.answer(200)
        else:
            self.answer(200, generate(**body))

    def answer(self, status: int, body: object = None) -> None:
        self.send_response_only(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())


ThreadingHTTPServer((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()
