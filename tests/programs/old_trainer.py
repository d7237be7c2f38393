"""A tiny Llama under the Trainer of transformers 4.48, once for each way in which it is balanced.

All texts have as many targets, so torchrun's mean of the ranks' means is the pooled mean.
"""

import os

import torch
import transformers

WAYS = {
    "split": {"per_device_train_batch_size": 8},
    "smoothed": {"per_device_train_batch_size": 8, "label_smoothing_factor": 0.1},
    "tokens of all ranks": {"per_device_train_batch_size": 8, "average_tokens_across_devices": True},
    "accumulated": {"per_device_train_batch_size": 1, "gradient_accumulation_steps": 8},
}


def train(options):
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=48, hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2, use_cache=False
    )
    model = transformers.LlamaForCausalLM(config)
    sizes = []
    model.get_input_embeddings().register_forward_pre_hook(lambda _, args: sizes.append(len(args[0])))
    arguments = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        ddp_backend="gloo",
        optim="sgd",
        learning_rate=0.5,
        max_steps=16,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        **options,
    )
    texts = [{"input_ids": each, "labels": each} for each in torch.randint(48, (320, 9))]
    transformers.Trainer(model, arguments, train_dataset=texts).train()
    return torch.cat([each.detach().flatten() for each in model.parameters()]), sum(sizes)


assert transformers.__version__.startswith("4.48.")
torch.save({name: train(options) for name, options in WAYS.items()}, f"result-{os.environ['RANK']}.pt")
