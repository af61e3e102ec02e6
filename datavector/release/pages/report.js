// Recompute the PPV and NPV ranges of each class for the prevalence that the reader enters.
const predictiveValues = (sensitivity, specificity, prevalence) => {
  const truePositives = sensitivity * prevalence;
  const trueNegatives = specificity * (1 - prevalence);
  return [truePositives / (truePositives + 1 - prevalence - trueNegatives), trueNegatives / (trueNegatives + prevalence - truePositives)];
};
const range = ([lower, upper]) => `${Math.floor(100 * lower + 1e-9 || 0)} to ${Math.ceil(100 * upper - 1e-9 || 0)} %`;
const show = field => {
  const prevalence = field.valueAsNumber / 100;
  const isValid = field.validity.valid;
  field.ariaInvalid = !isValid;
  field.closest("td").querySelector("[role=alert]").textContent = isValid ? "" : "Enter a number from 0 to 100.";
  for (const row of field.closest("table").querySelectorAll("tr[data-ends]")) {
    const [sensitivityLow, sensitivityHigh, lower, upper] = row.dataset.ends.split(" ").map(Number);
    const ends = [predictiveValues(sensitivityLow, lower, prevalence), predictiveValues(sensitivityHigh, upper, prevalence)];
    row.querySelectorAll("td").forEach((cell, column) => { cell.textContent = isValid ? range(ends.map(end => end[column])) : ""; });
  }
};
for (const field of document.querySelectorAll("input[type=number]")) {
  field.disabled = false;
  field.addEventListener("input", () => show(field));
  show(field);
}

// Print the folded tables too, in browsers that lack the style sheet's ::details-content.
addEventListener("beforeprint", () => document.querySelectorAll("details").forEach(fold => { fold.open = true; }));
