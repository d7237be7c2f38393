"""Named entities with a pretrained BERT in Trainer. The loss is a mean over a batch's labeled tokens."""

from itertools import pairwise

from record import Record
from stories import ENCODER, NO_DROPOUT, stories
from texts import TRAINING
from transformers import (
    AutoModelForTokenClassification,
    AutoTokenizer,
    DataCollatorForTokenClassification,
    Trainer,
    TrainingArguments,
    set_seed,
)


def encode(story):
    """Only the first token of a word has a label: 1 in a person's name, 2 in that of a place, otherwise 0."""
    words = story.english.removesuffix(".").split()
    tags = [(word in story.person.split()) + 2 * (word in story.place.split()) for word in words]
    encoded = tokenizer(words, is_split_into_words=True)
    ids = encoded.word_ids()
    encoded["labels"] = [-100 if own in (None, last) else tags[own] for last, own in pairwise([None, *ids])]
    return encoded


def token_accuracy(prediction):
    logits, labels = prediction
    return {"accuracy": (logits.argmax(-1) == labels)[labels != -100].mean()}


set_seed(0)
tokenizer = AutoTokenizer.from_pretrained(ENCODER)
model = AutoModelForTokenClassification.from_pretrained(ENCODER, num_labels=3, **NO_DROPOUT)
args = TrainingArguments(per_device_train_batch_size=8, num_train_epochs=1, learning_rate=0.05, **TRAINING)
trainer = Trainer(
    model,
    args,
    DataCollatorForTokenClassification(tokenizer),
    train_dataset=[encode(each) for each in stories(160, seed=0)],
    eval_dataset=[encode(each) for each in stories(20, seed=1)],
    compute_metrics=token_accuracy,
)
record = Record(model, model.bert.encoder.layer[0].output)
trainer.train()
trainer.evaluate()
record.save(trainer.state.log_history)
