"""TRL's SFTTrainer with LoRA: one text per forward pass, eight accumulated."""

from datasets import Dataset
from peft import LoraConfig
from record import Record
from texts import TRAINING, llama_config, make_tokenizer, sentences
from transformers import LlamaForCausalLM, set_seed
from trl import SFTConfig, SFTTrainer

set_seed(0)
model = LlamaForCausalLM(llama_config())
args = SFTConfig(
    per_device_train_batch_size=1, gradient_accumulation_steps=8, num_train_epochs=2, learning_rate=0.5, **TRAINING
)
trainer = SFTTrainer(
    model,
    args,
    train_dataset=Dataset.from_dict({"text": sentences(128, 8, 32, seed=0)}),
    processing_class=make_tokenizer(),
    peft_config=LoraConfig(task_type="CAUSAL_LM", r=4),
)
record = Record(trainer.model, model.model.layers[0].mlp)
trainer.train()
record.save(trainer.state.log_history)
