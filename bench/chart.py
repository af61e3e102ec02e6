"""Draw the README's chart, from the probabilities that `bench.recorded` keeps.

    python -m bench.chart docs/results.svg DATA/skin-sites --recipe 126px-12-epochs

The data sets may be `knee`, and `skin-sites` or `skin-sites-224`. The figures are those of `bench.accuracy`.
"""

from collections.abc import Iterator
from pathlib import Path

from bench.accuracy import ALONE, Column, average, score_seeds
from bench.common.cli import create_parser
from datavector.evaluation.bootstrap import AUROC_WITHIN
from datavector.evaluation.gain import format_difference
from datavector_trials.simulation.experiment import POOLED_TRAINING, merged_name

MERGED = merged_name(1)
PANELS = {  # the title of each column of `bench.accuracy.score`
    "knee": "Knee X-rays",
    "skin-sites, elsewhere": "Skin, other clinics' patients",
    "skin-sites": "Skin, a clinic's own patients",
}
BARS = {ALONE: ("Alone", "#a8480b"), MERGED: ("Merged", "#1d5fa8"), POOLED_TRAINING: ("Pooled", "#66727c")}
CAPTION = "AUROC in %. The bars run from 50, which is guessing, to 100. In brackets are paired 95% intervals."
GUESSING = 0.5
WIDTH, HEIGHT = 820, 172
MARGIN = 18
FIRST_PANEL_X, PANEL_GAP = 84, 20
FIRST_BAR_Y, BAR_STEP, BAR_HEIGHT = 38, 26, 21
BASELINE = 15  # of a bar's text, below the bar's top


def draw_chart(columns: dict[str, Column]) -> Iterator[str]:
    """Yield the lines of an SVG file. Its opaque card keeps the contrast on light and dark pages."""
    yield (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}" height="{HEIGHT}" '
        'role="img" font-family="system-ui, Segoe UI, Helvetica, Arial, sans-serif" font-size="14" fill="#17212b">'
    )
    yield "<title>AUROC of each hospital alone, of the merged model, and of pooled training</title>"
    yield f'<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{HEIGHT - 1}" rx="12" fill="#fff" stroke="#d0d7de"/>'
    for index, (label, _) in enumerate(BARS.values()):
        yield f'<text x="{MARGIN}" y="{FIRST_BAR_Y + index * BAR_STEP + BASELINE}">{label}</text>'
    names = [name for name in PANELS if name in columns]
    step = (WIDTH - FIRST_PANEL_X - MARGIN + PANEL_GAP) // len(names)
    for index, name in enumerate(names):
        yield f'<g transform="translate({FIRST_PANEL_X + index * step})">'
        yield from draw_panel(PANELS[name], columns[name], step - PANEL_GAP)
        yield "</g>"
    yield f'<text x="{FIRST_PANEL_X}" y="{HEIGHT - 14}" font-size="12" fill="#4a5862">{CAPTION}</text>'
    yield "</svg>"


def draw_panel(title: str, column: Column, width: int) -> Iterator[str]:
    """Yield a title, a bar for each model, and the merged model's gain over training alone."""
    yield f'<text y="{FIRST_BAR_Y - 11}" font-weight="700">{title}</text>'
    for index, (row, (_, colour)) in enumerate(BARS.items()):
        auroc = column[row].estimate(AUROC_WITHIN).value
        length = width * (auroc - GUESSING) / (1 - GUESSING)
        y = FIRST_BAR_Y + index * BAR_STEP
        yield f'<rect y="{y}" width="{width}" height="{BAR_HEIGHT}" fill="#eef1f4"/>'
        yield f'<rect y="{y}" width="{length:.1f}" height="{BAR_HEIGHT}" fill="{colour}"/>'
        yield f'<text x="{length - 6:.1f}" y="{y + BASELINE}" text-anchor="end" fill="#fff">{100 * auroc:.1f}</text>'
    gain = format_difference((column[MERGED] - column[ALONE]).estimate(AUROC_WITHIN))
    y = FIRST_BAR_Y + len(BARS) * BAR_STEP + BASELINE
    yield f'<text y="{y}" font-size="13">Merging: {gain.replace("-", "&#8722;")}</text>'


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("output", type=Path, help="the SVG file to write")
    parser.add_argument("data", type=Path, nargs="+", help="the data sets' folders")
    parser.add_argument("--recipe", required=True, help="see bench.recorded")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0], help="default: 0")
    arguments = parser.parse_args()
    columns = average(score_seeds(arguments.data, arguments.recipe, arguments.seeds))
    columns = {title.replace("skin-sites-224", "skin-sites"): column for title, column in columns.items()}
    arguments.output.write_text("\n".join(draw_chart(columns)) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
