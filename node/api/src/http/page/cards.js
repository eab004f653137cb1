// The card of one record: its state, why it failed, its content and its actions.

import { RECORD_ORDERS } from "./orders.js";
import { $, ask, count, counted, duration, element, note, pairs, present, small } from "./parts.js";
import { excerpt, keyText, wholeText } from "./text.js";

// A record of 1 MiB would bury the others.
const TEXT_MAX_CHARS = 2_000;
const HEADER_MAX_CHARS = 600;

const headerValue = (value) => (value.base64 == null ? value : `${value.base64} (binary, in base64)`);
const headerText = (value, searched) => excerpt(headerValue(value), HEADER_MAX_CHARS, searched);

function standing({ state, headers, deliveries, consumer, user, address, at_ms: atMs, held_ms: heldMs, due_in_ms: dueInMs }) {
  const holder = [consumer ? element("bdi", {}, consumer) : "a consumer without a name", (user || address) && ` (${present([user, address]).join(" at ")})`];
  return note([
    state === "in_flight" && ["Held by ", holder, ` for ${duration(heldMs)}; its lease ends in ${duration(dueInMs)}. `],
    state === "delayed" && `Delayed (${!deliveries && atMs ? "scheduled" : "retry"}), due in ${duration(dueInMs)}. `,
    deliveries ? `${counted(deliveries, "delivery", "deliveries")} so far.` : !headers?.["narad.topic"] && "Not delivered yet.",
  ], "");
}

function lastFailure({ reason, reason_kept: isKept, headers }) {
  if (reason && headers?.["narad.topic"] && reason === headers["narad.reason"]) return null;
  if (reason) return note(["Last failure: ", element("bdi", { class: "reason" }, reason)], "bad");
  return isKept === false && note("The reason for its last failure was not kept.", "warn");
}

function deadLetterHeaders(headers) {
  const [topic, reason, deliveries, atMs] = ["topic", "reason", "deliveries", "dead_at_ms"].map((name) => headers[`narad.${name}`]);
  if (!topic) return null;
  return note([
    ["Left ", headerText(topic)],
    deliveries && ` after ${counted(Number(deliveries), "delivery", "deliveries")}`,
    atMs && ` on ${new Date(Number(atMs)).toLocaleString()}`,
    reason ? [": ", element("bdi", { class: "reason" }, headerText(reason))] : ". No reason was given.",
  ], "bad");
}

// A dead letter has its detail as a header too. They differ only if it has failed here as well.
function details({ partition, offset, detail, headers }, openDetails) {
  const header = headers?.["narad.detail"];
  const texts = new Set(present([detail, header?.base64 ?? header]));
  return [...texts].map((text, index) => {
    const id = `detail-${partition}-${offset}-${index}`;
    return element("details", openDetails.has(id) ? { open: "" } : {},
      element("summary", { id }, index ? "Detail from before it was a dead letter" : "Detail"),
      element("pre", { class: "detail" }, text));
  });
}

function orderButtons({ state, partition, offset, deliveries }, { settings, dead_letter_sources: sources }) {
  // A record that waits for its producer's time cannot be made due.
  const mayGiveBack = state === "in_flight" || (state === "delayed" && deliveries);
  const mayRedrive = sources.length && state !== "in_flight";
  const orders = [mayGiveBack && "give-back", settings.dead_letter && "dead-letter", mayRedrive && "redrive-one", "discard"];
  return present(orders).map((order) => element("button", {
    id: `${order}-${partition}-${offset}`, "aria-label": `${RECORD_ORDERS[order][0]} record ${offset} of partition ${partition}`,
    "data-order": order, "data-partition": partition, "data-offset": offset,
  }, RECORD_ORDERS[order][0]));
}

const openButton = ({ partition, offset }) => element("button", {
  id: `whole-${partition}-${offset}`, class: "link", "aria-label": `Open record ${offset} of partition ${partition}`,
  "data-order": "open", "data-partition": partition, "data-offset": offset,
}, "Open");

// A card cuts what is long. This shows it whole, to be read and copied.
export function openRecord(name, record, searched) {
  const { partition, offset, key, payload, headers = {} } = record;
  const inBase64 = (encoding) => (encoding ? ", in base64" : "");
  const headerLines = Object.entries(headers).map(([header, value]) => `${header}=${headerValue(value)}`);
  ask({
    title: `Record ${offset} of ${name}/${partition}`,
    body: [
      wholeText(`Value${inBase64(record.payload_encoding)}`, payload, searched),
      key && wholeText(`Key${inBase64(record.key_encoding)}`, key, searched),
      headerLines.length && wholeText("Headers", headerLines.join("\n"), searched),
    ],
  });
  $("ask-body").querySelector("mark")?.scrollIntoView({ block: "center" });
}

// `openDetails` has the ids of the details that the user has unfolded.
export function recordCard(record, topic, openDetails, searched) {
  const { partition, offset, key, payload, state, headers = {} } = record;
  const otherHeaders = Object.entries(headers).filter(([name]) => name !== "narad.detail");
  return element("article", {},
    element("div", { class: "bar" },
      element("div", {},
        small([
          `${new Date(record.timestamp_ms).toLocaleString()} · partition ${partition} · offset ${offset}`,
          record.payload_encoding && " · binary, in base64",
          !payload && " · empty",
          payload.length > TEXT_MAX_CHARS && ` · cut from ${count(payload.length)} characters`,
          [" · ", openButton(record)],
          key && [" · key ", keyText(record)],
        ]),
        deadLetterHeaders(headers),
        lastFailure(record),
        state && standing(record),
        record.redriveFailure && note(`Its redrive is not confirmed. ${record.redriveFailure}`, "bad")),
      state && element("div", { class: "buttons" }, orderButtons(record, topic))),
    details(record, openDetails),
    payload && element("pre", {}, excerpt(payload, TEXT_MAX_CHARS, searched)),
    record.headers && pairs(otherHeaders.map(([name, value]) => [name, headerText(value, searched)])));
}
