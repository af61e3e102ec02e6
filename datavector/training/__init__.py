"""Fine-tuning (`train`) and inference with PyTorch (`inference`).

Models are built in `datavector.backbones.factory`. Their weights are merged in `datavector.merge`.
"""
