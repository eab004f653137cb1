// The address holds the view: `#/?filter=…` for the overview, and `#/NAME?tab=…` for a topic.
// Opening a topic adds an entry to the history. All else changes the current entry.

// How many entries back the overview is. Null if this tab has begun in a topic.
let depth = null;
let isLeaving = false;

export function address() {
  const [, name, query] = location.hash.match(/^#\/([\w.-]*)(?:\?(.*))?$/) ?? [];
  return { name: name || null, query: Object.fromEntries(new URLSearchParams(query)) };
}

// Parameters without a value are left out.
export function keepInAddress(name, parameters) {
  const given = Object.entries(parameters).filter(([, value]) => value);
  const query = given.length ? `?${new URLSearchParams(given)}` : "";
  history.replaceState(history.state, "", `#/${name ?? ""}${query}`);
}

// People count pages from 1, and the code from 0.
export const pageParameter = (page) => page > 0 && page + 1;
export const pageOf = ({ page }) => (/^[1-9]\d{0,8}$/.test(page) ? Number(page) - 1 : 0);

// An entry keeps its depth through a reload, Back and Forward. A new one has no state yet.
export function noteArrival() {
  isLeaving = false;
  if (!address().name) depth = 0;
  else if (history.state) depth = history.state.depth;
  else if (depth !== null) depth += 1;
  history.replaceState({ depth }, "");
}

// Going back leaves no second entry of the overview. A second step would leave the page.
export function leaveTopic() {
  if (isLeaving) return;
  isLeaving = true;

  // Browsers drop the oldest entries.
  if (depth && depth < history.length) history.go(-depth);
  else location.replace("#/");
}
