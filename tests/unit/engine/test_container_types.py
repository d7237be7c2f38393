"""A script's containers keep their types in a resume."""

from __future__ import annotations

import itertools
from collections import OrderedDict, defaultdict, namedtuple

from hpcps.engine.state.serialization import pack_tree, unpack_tree
from hpcps.engine.state.stateful import read_state, restore_state

Best = namedtuple("Best", "loss step")


class Meter:
    def __init__(self):
        self.sums = defaultdict(lambda: [0.0, 0])

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


def resumed(fresh, trained):
    restore_state(fresh, unpack_tree(pack_tree(read_state(trained))))
    return fresh


def make_state():
    return {
        "nested": defaultdict(lambda: defaultdict(lambda: 7)),
        "vocabulary": defaultdict(itertools.count(5).__next__),
        "recent": OrderedDict(),
        "best": Best(9.0, 0),
        "epochs": [],
    }


def test_nested_containers_keep_their_types_and_factories():
    trained = make_state()
    trained["nested"]["a"]["b"] += 1
    trained["vocabulary"]["word"] = 0
    trained["recent"].update(x=1, y=2)
    trained["best"] = Best(1.0, 3)
    trained["epochs"].append(defaultdict(list, loss=[2.0]))
    state = resumed(make_state(), trained)
    assert state == trained
    assert (state["nested"]["a"]["c"], state["nested"]["new"]["c"], state["vocabulary"]["next"]) == (7, 7, 5)
    assert (state["recent"].popitem(last=False), state["best"].step, state["epochs"][0]["other"]) == (("x", 1), 3, [])


def test_the_state_dict_of_an_object_keeps_them_too():
    trained = Meter()
    trained.sums["loss"][1] = 4
    meter = resumed(Meter(), trained)
    assert (meter.sums["loss"], meter.sums["accuracy"]) == ([0.0, 4], [0.0, 0])


def test_a_defaultdict_that_was_saved_as_a_dict_becomes_one_again():
    assert resumed({"counts": defaultdict(int)}, {"counts": {"a": 1}})["counts"]["b"] == 0


class History(defaultdict):
    def __init__(self):
        super().__init__(list)


class Attributes(dict):
    __getattr__ = dict.__getitem__


def test_subclasses_are_restored_in_place():
    trained = History()
    trained["loss"].append(1.0)
    assert resumed(History(), trained) == {"loss": [1.0]}
    assert resumed({"inner": Attributes()}, {"inner": Attributes(step=3)}) == {"inner": {"step": 3}}
