"""The codecs on a GPU: kernel loading and launching.

CuPy is imported lazily. The codecs take an array module and a kernel module as arguments, so they also run on numpy
with mock kernels. The caller owns all memory and streams.
"""
