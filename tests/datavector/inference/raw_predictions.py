"""A release's predictions before `datavector.inference.results` makes decisions of them."""

from datavector.inference.predict import open_with_prevalence, predict_with_model


def predict(release, images, ca=None, *, prevalence=None):
    """Load a release at once, and classify the files lazily."""
    model, counts = open_with_prevalence(release, ca, prevalence)
    return predict_with_model(model, images, counts, "")


def top_label(prediction):
    return max(prediction["probabilities"], key=prediction["probabilities"].get)


def probabilities_of(result):
    """Return the probabilities of a result for clients, by label."""
    return {entry["label"]: entry["probability"] for entry in result["classes"]}
