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
