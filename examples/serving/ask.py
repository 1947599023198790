"""Asks the service. OPENAI_BASE_URL is the gateway's address with /v1."""

import os

from openai import OpenAI

client = OpenAI(api_key=os.environ.get("OPENAI_API_KEY", "none"), max_retries=0)
print("models:", *(model.id for model in client.models.list()))
messages = [{"role": "user", "content": "Who runs you?"}]
for chunk in client.chat.completions.create(model="chat", messages=messages, temperature=0, max_tokens=20, stream=True):
    print("".join(choice.delta.content or "" for choice in chunk.choices), end="", flush=True)
print()
