"""TRL's DPOTrainer with a reference model: two pairs per forward pass, four accumulated."""

import copy

from datasets import Dataset
from record import Record
from texts import TRAINING, llama_config, make_tokenizer, sentences
from transformers import LlamaForCausalLM, set_seed
from trl import DPOConfig, DPOTrainer

set_seed(0)
model = LlamaForCausalLM(llama_config())
pairs = {
    "prompt": sentences(128, 4, 12, seed=0),
    "chosen": [" " + each for each in sentences(128, 4, 16, seed=1)],
    "rejected": [" " + each for each in sentences(128, 4, 16, seed=2)],
}
args = DPOConfig(
    per_device_train_batch_size=2, gradient_accumulation_steps=4, num_train_epochs=2, learning_rate=0.1, **TRAINING
)
trainer = DPOTrainer(
    model,
    ref_model=copy.deepcopy(model),
    args=args,
    train_dataset=Dataset.from_dict(pairs),
    processing_class=make_tokenizer(),
)
record = Record(model, model.model.layers[0].mlp)
trainer.train()
record.save(trainer.state.log_history)
