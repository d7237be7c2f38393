"""Balancing behind ``forward``: a slower worker sends input rows to a faster one, and gets their output rows back.

The loader, the loss and the metrics see torchrun's batch, so no gradient needs a weight.

    offload.py     start here: stands in for the modules' methods during a forward pass
    served.py      finds the modules whose rows may move
    moves.py       who sends to whom, and how many rows pay
    calls.py       takes a call's arguments and results apart into rows
    settings.py    what a script may switch in a module, and thereby call for another test
    admission.py   the test that admits a module
    rehearsal.py   calls a module for that test without leaving a trace
    trips.py       the rows' way to the other worker and back, in forward and in backward
"""
