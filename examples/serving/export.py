"""Writes the tuned model as llama.cpp reads it, with 8 bits for a weight. For other models, llama.cpp has convert_hf_to_gguf.py."""

import json
import os
from pathlib import Path

import gguf
from transformers import AutoModelForCausalLM, AutoTokenizer

model, tokenizer = AutoModelForCausalLM.from_pretrained("tuned"), AutoTokenizer.from_pretrained("tuned")
config, out = model.config, gguf.GGUFWriter("chat.gguf.new", "llama")
out.add_block_count(config.num_hidden_layers)
out.add_context_length(config.max_position_embeddings)
out.add_embedding_length(config.hidden_size)
out.add_feed_forward_length(config.intermediate_size)
out.add_head_count(config.num_attention_heads)
out.add_head_count_kv(config.num_key_value_heads)
out.add_rope_freq_base(float(config.rope_parameters["rope_theta"]))
out.add_layer_norm_rms_eps(config.rms_norm_eps)

ids = range(config.vocab_size)
out.add_tokenizer_model("gpt2")
out.add_tokenizer_pre("smollm")
out.add_token_list(tokenizer.convert_ids_to_tokens(list(ids)))
special = set(tokenizer.added_tokens_decoder)
out.add_token_types([gguf.TokenType.CONTROL if token in special else gguf.TokenType.NORMAL for token in ids])
out.add_token_merges([" ".join(pair) for pair in json.loads(Path("tuned/tokenizer.json").read_bytes())["model"]["merges"]])
out.add_bos_token_id(tokenizer.bos_token_id)
out.add_eos_token_id(tokenizer.eos_token_id)
out.add_add_bos_token(False)
out.add_chat_template(tokenizer.chat_template)

names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config.num_hidden_layers)
for name, parameter in model.named_parameters():
    weights, kind = parameter.detach().float(), gguf.GGMLQuantizationType.Q8_0
    if name.endswith(("q_proj.weight", "k_proj.weight")):
        # llama.cpp rotates neighbouring rows of a head, Transformers its two halves.
        weights = weights.unflatten(0, (-1, 2, config.head_dim // 2)).transpose(1, 2).flatten(0, 2)
    if weights.ndim == 1:
        kind = gguf.GGMLQuantizationType.F32
    out.add_tensor(names.get_name(name, try_suffixes=[".weight"]), gguf.quantize(weights.numpy(), kind), raw_dtype=kind)
out.write_header_to_file()
out.write_kv_data_to_file()
out.write_tensors_to_file()
out.close()
# Replicas that run have the old file mapped, so it must not be written over.
os.replace("chat.gguf.new", "chat.gguf")
