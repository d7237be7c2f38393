"""TRL's RewardTrainer: four pairs per forward pass, four accumulated."""

from datasets import Dataset
from record import Record
from texts import TRAINING, llama_config, make_tokenizer, sentences
from transformers import LlamaForSequenceClassification, set_seed
from trl import RewardConfig, RewardTrainer

set_seed(0)
model = LlamaForSequenceClassification(llama_config(num_labels=1))
pairs = {"chosen": sentences(256, 8, 24, seed=0), "rejected": sentences(256, 8, 24, seed=1)}
args = RewardConfig(
    per_device_train_batch_size=4, gradient_accumulation_steps=4, num_train_epochs=2, learning_rate=0.05, **TRAINING
)
trainer = RewardTrainer(model, args, train_dataset=Dataset.from_dict(pairs), processing_class=make_tokenizer())
record = Record(model, model.model.layers[0].mlp)
trainer.train()
record.save(trainer.state.log_history)
