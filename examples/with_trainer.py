"""A transformers script with the adapter: one import differs. Needs pip install 'hpcps[transformers]'.

hpcps launch --worker-num 2 --emulate-speeds 3:1 examples/with_trainer.py
"""

import torch
from transformers import GPT2Config, GPT2LMHeadModel, TrainingArguments

from hpcps.integrations.transformers import Trainer  # in place of: from transformers import Trainer

torch.manual_seed(0)
counting = (torch.randint(50, (2048, 1)) + torch.arange(8)) % 50
model = GPT2LMHeadModel(GPT2Config(vocab_size=50, n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0))
arguments = TrainingArguments(
    "out/with_trainer",
    use_cpu=not torch.cuda.is_available(),
    per_device_train_batch_size=16,
    learning_rate=1e-2,
    num_train_epochs=1,
    save_strategy="no",
    disable_tqdm=True,
)
Trainer(model=model, args=arguments, train_dataset=[{"input_ids": row, "labels": row} for row in counting]).train()
