"""Translation with a pretrained T5 in Seq2SeqTrainer. Each batch is padded to its longest source and target."""

from record import Record
from stories import stories
from texts import TRAINING
from transformers import (
    AutoModelForSeq2SeqLM,
    AutoTokenizer,
    DataCollatorForSeq2Seq,
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
    set_seed,
)

NAME = "google-t5/t5-small"


def encode(count, seed):
    prefix = "translate English to German: "
    return [tokenizer(prefix + each.english, text_target=each.german) for each in stories(count, seed)]


def token_accuracy(prediction):
    tokens, labels = prediction
    return {"accuracy": (tokens == labels)[labels != -100].mean()}


set_seed(0)
tokenizer = AutoTokenizer.from_pretrained(NAME)
model = AutoModelForSeq2SeqLM.from_pretrained(NAME, dropout_rate=0.0)
args = Seq2SeqTrainingArguments(
    per_device_train_batch_size=4, per_device_eval_batch_size=4, num_train_epochs=1, learning_rate=0.02, **TRAINING
)
trainer = Seq2SeqTrainer(
    model,
    args,
    DataCollatorForSeq2Seq(tokenizer, model),
    train_dataset=encode(80, seed=0),
    eval_dataset=encode(8, seed=1),
    compute_metrics=token_accuracy,
    preprocess_logits_for_metrics=lambda outputs, labels: outputs[0].argmax(-1),
)
record = Record(model, model.decoder.block[0].layer[-1])
trainer.train()
trainer.evaluate()
record.save(trainer.state.log_history)
