"""Generated texts, and a tokenizer and a tiny model for them."""

import random

from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, PreTrainedTokenizerFast

WORDS = [f"w{index}" for index in range(61)]
VOCABULARY = ["<pad>", "<eos>", "<unk>", *WORDS]

# SGD, because Adam hides a wrong scale of the gradient and magnifies its rounding. So does a clip that always acts.
TRAINING = {
    "output_dir": "out",
    "optim": "sgd",
    "max_grad_norm": 10.0,
    "use_cpu": True,
    "bf16": False,
    "ddp_backend": "gloo",
    "logging_steps": 4,
    "save_strategy": "no",
    "report_to": "none",
    "disable_tqdm": True,
}


def sentences(count, shortest, longest, seed):
    rng = random.Random(seed)
    return [" ".join(rng.choices(WORDS, k=rng.randint(shortest, longest))) for _ in range(count)]


def make_tokenizer():
    words = Tokenizer(models.WordLevel({word: index for index, word in enumerate(VOCABULARY)}, "<unk>"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<eos>", unk_token="<unk>")


def llama_config(**more):
    return LlamaConfig(
        vocab_size=len(VOCABULARY),
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        initializer_range=0.1,
        pad_token_id=0,
        bos_token_id=None,
        eos_token_id=1,
        **more,
    )
