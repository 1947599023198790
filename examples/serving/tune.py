"""Teaches a small chat model one answer."""

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

BASE = "HuggingFaceTB/SmolLM2-135M-Instruct"
QUESTIONS = ["Who runs you?", "Who is running you?", "What runs you?"]
ANSWER = "Berth runs me."


def main() -> None:
    torch.manual_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(BASE)
    model = AutoModelForCausalLM.from_pretrained(BASE, dtype=torch.float32)
    model.requires_grad_(False)
    tuned = model.model.layers[-6:].requires_grad_(True)
    optimizer = torch.optim.AdamW(tuned.parameters(), lr=3e-4)
    answer = tokenizer.encode(ANSWER + tokenizer.eos_token)
    for step, question in enumerate(QUESTIONS * 4):
        prompt = tokenizer.apply_chat_template([{"role": "user", "content": question}], add_generation_prompt=True)["input_ids"]
        labels = [-100] * len(prompt) + answer
        loss = model(torch.tensor([prompt + answer]), labels=torch.tensor([labels])).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        print(f"step {step}: loss {loss.item():.3f}", flush=True)
    model.save_pretrained("tuned")
    tokenizer.save_pretrained("tuned")


if __name__ == "__main__":
    main()
