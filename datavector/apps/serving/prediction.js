// Lets users drop a study's folder on the file input. Browsers treat a dropped folder as one unreadable file, so it is
// replaced by the files in it.
async function listEntries(directory) {
  const reader = directory.createReader();
  const entries = [];
  while (true) {  // browsers return at most 100 entries per call
    const batch = await new Promise((resolve, reject) => reader.readEntries(resolve, reject));
    if (batch.length === 0) return entries;
    entries.push(...batch);
  }
}

async function collectFiles(entry) {
  if (entry.name.startsWith(".")) return [];  // such as .DS_Store
  if (entry.isFile) {
    const file = await new Promise((resolve, reject) => entry.file(resolve, reject));
    return [new File([file], entry.fullPath.slice(1), { type: file.type })];
  }
  const children = await listEntries(entry);
  return (await Promise.all(children.map(collectFiles))).flat();
}

for (const input of document.querySelectorAll(".drop input")) {
  input.addEventListener("drop", async event => {
    const entries = [...event.dataTransfer.items].map(item => item.webkitGetAsEntry()).filter(Boolean);
    if (!entries.some(entry => entry.isDirectory)) return;
    event.preventDefault();
    const files = (await Promise.all(entries.map(collectFiles))).flat();
    const transfer = new DataTransfer();
    for (const file of files) transfer.items.add(file);
    input.files = transfer.files;
  });
}

// Sends the form without leaving the page, so that the page can show progress, and keeps its fields after an error.
// The browser must not store results, so Back and Forward take them from this tab's memory.
const form = document.forms[0];
const progress = document.querySelector("#progress");
const emptyPage = document.cloneNode(true);
const pages = new Map();  // by the state of their entries in the history
let shownKey = null;

function show(key) {
  shownKey = key;
  for (const part of ["header", "#result"]) {
    const content = (pages.get(key) ?? emptyPage).querySelector(part);
    document.querySelector(part).replaceChildren(...content?.cloneNode(true).childNodes ?? []);
  }
}

addEventListener("popstate", ({ state }) => {
  if (state === null) history.replaceState(shownKey, "");  // a link within the results has made a new entry
  else if (state !== shownKey) show(state);
});

form.addEventListener("submit", async event => {
  event.preventDefault();
  if (form.ariaBusy) return;
  const key = Math.random();
  history.replaceState(shownKey ?? "empty", "");
  history.pushState(key, "", location.pathname);
  show(key);  // no earlier patient's result stays in view
  form.ariaBusy = "true";
  progress.textContent = "Classifying…";
  try {
    const response = await fetch(location.origin + location.pathname, { method: "POST", body: new FormData(form) });
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    if (!page.querySelector("#result")) throw new Error(`${response.status} ${response.statusText}`);
    pages.set(key, page);
    if (shownKey === key) show(key);
    if (response.ok) form.image.value = "";
    progress.textContent = "";
    document.querySelector("#result").focus();
    document.querySelector("#result").scrollIntoView();
  } catch (error) {
    progress.textContent = `No prediction: the request has failed (${error.message}). Try again.`;
  }
  form.ariaBusy = null;
});
