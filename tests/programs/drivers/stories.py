"""Generated English sentences of unequal length, for pretrained models."""

import random
from typing import NamedTuple

ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
NO_DROPOUT = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}

PERSONS = ["Anna", "Peter Schmidt", "Maria", "Konstantin Oberhuber", "Tom"]
PLACES = ["Berlin", "New York", "Paris", "Rio de Janeiro", "Oslo"]
THINGS = {"a book": "ein Buch", "a red car": "ein rotes Auto", "bread": "Brot", "an old house": "ein altes Haus"}
TIMES = {"": "", "today": "heute", "every Monday": "jeden Montag", "after a very long day": "nach einem langen Tag"}


class Story(NamedTuple):
    """Somebody buys something somewhere."""

    person: str
    thing: str
    place: str
    time: str

    @property
    def english(self):
        return " ".join(f"{self.person} buys {self.thing} in {self.place} {self.time}".split()) + "."

    @property
    def german(self):
        return " ".join(f"{self.person} kauft {TIMES[self.time]} in {self.place} {THINGS[self.thing]}.".split())


def stories(count, seed):
    rng = random.Random(seed)
    return [Story(*(rng.choice(list(each)) for each in (PERSONS, THINGS, PLACES, TIMES))) for _ in range(count)]
