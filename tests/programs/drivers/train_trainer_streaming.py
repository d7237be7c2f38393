"""transformers' Trainer on a shuffled stream: two padded texts per forward pass, four accumulated."""

from datasets import IterableDataset
from record import Record
from texts import TRAINING, llama_config, make_tokenizer, sentences
from transformers import DataCollatorForLanguageModeling, LlamaForCausalLM, Trainer, TrainingArguments, set_seed


def read():
    for text in sentences(400, 8, 32, seed=0):
        yield {"text": text}


set_seed(0)
tokenizer = make_tokenizer()
stream = IterableDataset.from_generator(read).shuffle(seed=0, buffer_size=32)
stream = stream.map(lambda row: tokenizer(row["text"], padding="max_length", max_length=32), remove_columns="text")
model = LlamaForCausalLM(llama_config())
args = TrainingArguments(
    per_device_train_batch_size=2, gradient_accumulation_steps=4, max_steps=16, learning_rate=0.1, **TRAINING
)
trainer = Trainer(model, args, DataCollatorForLanguageModeling(tokenizer, mlm=False), train_dataset=stream)
record = Record(model, model.model.layers[0].mlp)
trainer.train()
record.save(trainer.state.log_history)
