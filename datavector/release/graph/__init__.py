"""The ONNX graph: traced once from a base model, filled with the weights of each release, and run by ONNX Runtime."""
