"""SentenceTransformerTrainer with in-batch negatives and its own batch sampler: eight pairs, four accumulated."""

import tempfile

from datasets import Dataset
from record import Record
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss
from texts import TRAINING, VOCABULARY, make_tokenizer, sentences
from transformers import BertConfig, BertModel, set_seed

set_seed(0)
config = BertConfig(
    vocab_size=len(VOCABULARY),
    hidden_size=32,
    intermediate_size=64,
    num_hidden_layers=1,
    num_attention_heads=2,
    hidden_dropout_prob=0.0,
    attention_probs_dropout_prob=0.0,
)
folder = tempfile.mkdtemp(dir=".")
BertModel(config).save_pretrained(folder)
make_tokenizer().save_pretrained(folder)
model = SentenceTransformer(folder, device="cpu", local_files_only=True)
pairs = {"anchor": sentences(512, 4, 12, seed=0), "positive": sentences(512, 8, 24, seed=1)}
args = SentenceTransformerTrainingArguments(
    per_device_train_batch_size=8,
    gradient_accumulation_steps=4,
    batch_sampler="no_duplicates",
    num_train_epochs=2,
    learning_rate=0.02,
    ddp_find_unused_parameters=True,  # BERT's pooler
    **TRAINING,
)
trainer = SentenceTransformerTrainer(
    model, args, train_dataset=Dataset.from_dict(pairs), loss=MultipleNegativesRankingLoss(model)
)
record = Record(model, model[0].auto_model.encoder.layer[0].output)
trainer.train()
record.save(trainer.state.log_history)
