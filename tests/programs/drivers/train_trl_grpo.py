"""TRL's GRPOTrainer: four completions per prompt and per forward pass, four passes accumulated."""

from datasets import Dataset
from record import Record
from texts import TRAINING, llama_config, make_tokenizer, sentences
from transformers import LlamaForCausalLM, set_seed
from trl import GRPOConfig, GRPOTrainer


def low_words(completion_ids, **_):
    return [sum(token < 32 for token in each) / len(each) for each in completion_ids]


set_seed(0)
model = LlamaForCausalLM(llama_config())
args = GRPOConfig(
    per_device_train_batch_size=4,
    gradient_accumulation_steps=4,
    num_generations=4,
    max_completion_length=8,
    num_train_epochs=1,
    learning_rate=0.1,
    **TRAINING,
)
trainer = GRPOTrainer(
    model,
    reward_funcs=low_words,
    args=args,
    train_dataset=Dataset.from_dict({"prompt": sentences(96, 4, 12, seed=0)}),
    processing_class=make_tokenizer(),
)
record = Record(model, model.model.layers[0].mlp)
trainer.train()
record.save(trainer.state.log_history)
