"""The model of a run as safetensors files. Nothing here needs a framework."""
