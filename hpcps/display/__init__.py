"""Where a running job shows how it does: the console, TensorBoard, Prometheus. One library a file; none measures."""
