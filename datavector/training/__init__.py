"""Fine-tuning (`train`), base model creation (`create_base`, `warm_start`) and inference with PyTorch (`inference`).

Models are built in `datavector.backbones.factory`. Their weights are merged in `datavector.merge`.
"""
