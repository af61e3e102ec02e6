"""Names in images stay distinct, whatever their script."""

from datavector.utils.fonts import legible


def test_only_the_characters_that_the_font_lacks_are_escaped():
    assert legible("Ödem, пневмония, 肺炎") == "Ödem, пневмония, \\u80ba\\u708e"
