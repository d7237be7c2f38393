"""transformers' Trainer with torch.compile: eight blocks of equal length per step, no accumulation."""

from datasets import Dataset
from record import Record
from texts import TRAINING, llama_config, make_tokenizer, sentences
from transformers import LlamaForCausalLM, Trainer, TrainingArguments, default_data_collator, set_seed

set_seed(0)
blocks = make_tokenizer()(sentences(192, 16, 16, seed=0))["input_ids"]
model = LlamaForCausalLM(llama_config(use_cache=False))
args = TrainingArguments(
    per_device_train_batch_size=8, num_train_epochs=2, learning_rate=0.1, torch_compile=True, **TRAINING
)
data = Dataset.from_dict({"input_ids": blocks, "labels": blocks})
trainer = Trainer(model, args, default_data_collator, train_dataset=data)
record = Record(model, model.model.layers[0].mlp)
trainer.train()
record.save(trainer.state.log_history)
