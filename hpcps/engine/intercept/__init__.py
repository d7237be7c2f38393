"""Hooks into torch and autograd. They hold no policy: the caller passes the code to run."""
