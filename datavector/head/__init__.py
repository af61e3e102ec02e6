"""The classification head (the final linear layer), fitted in closed form from per-class sums of its input features.

The statistics are the count n_k and the feature sum s_k of each class k, and the second moment M, the sum of h hᵀ over
all feature vectors h. With K classes and d feature dimensions, class-balanced ridge regression is:

    μ_k = s_k / n_k                                   class means; μ is their unweighted mean
    S   = (M − Σ_k n_k μ_k μ_kᵀ) / Σ_k n_k            within-class covariance
    C   = S + Σ_k (μ_k − μ)(μ_k − μ)ᵀ / K             covariance with all classes weighted equally
    B   = matrix with rows (μ_k − μ) / K              covariance of one-hot labels and features
    λ   = penalty · trace(C) / d
    W   = W_0 + (B − W_0 C) (C + λI)⁻¹                ridge solution, shrunk towards the prior head W_0

The prior W_0 is first centred, and scaled by least squares. W is rescaled likewise, to logit targets of K − 1 and −1.
The bias is −W μ, so all classes are equally likely at μ. With `--trainable-blocks`, it also keeps half of the prior's
logits at μ, because the reference set may come from other devices. A class without images keeps the prior's row, or is
never predicted if the prior has not seen it either. Multi-label and case-level heads are solved one class at a time.

The final head of a fully fine-tuned, single-label model of images differs in two ways. Participants' statistics are
reweighted so that each class has the same share of S. And W is averaged with linear discriminant analysis (shrinkage
0.1), scaled to the same variance of logits, because ridge regression masks middle grades.

The provisional head has the penalty 20. Its prior is zero if hospitals keep their heads, and otherwise the merged head.
The final head's prior is the provisional head. Its penalty is 0.01, or 0.1 for timm CNNs or imputed dimensions. Without
full fine-tuning it is 0.3, or 3 for cases.

Hospitals project their features first. The most useful dimensions come first, so that a small hospital can send only
those: the provisional head's, those of the hospitals' heads if these are uploaded, and then the reference set's
principal components, one for every 8 of its images.
"""
