"""Fails unless the model has learned its answer. The service that runs then stays as it is."""

import sys

from transformers import pipeline
from tune import ANSWER, QUESTIONS

chat = pipeline("text-generation", "./tuned")([{"role": "user", "content": QUESTIONS[0]}], max_new_tokens=12, do_sample=False)
said = chat[0]["generated_text"][-1]["content"]
print(said)
sys.exit(ANSWER not in said)
