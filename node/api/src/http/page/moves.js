// The table of running and finished moves, and the banners of the running ones.

import { $, UNKNOWN, badge, count, counted, duration, element, gauge, listed, note, show, size, small, sum, table } from "./parts.js";

// Rows of the table, until the user asks for all. Each node remembers 64 finished moves.
const RUNNING_MAX = 25;
const FINISHED_MAX = 5;
// Moves that the banner names. It must leave room for the page on a phone.
const BANNER_MOVES_MAX = 2;
// A move that has spent so long on something other than copying says so.
const STALL_MIN_MS = 10_000;
const HEADS = ["Partition", "Phase", "Copied", ">Ended", ">Speed", "Bottleneck", ">Time", ">Passes", ">Freeze", ">Ready after"];

function bottleneckCell({ bottleneck, copy_times: times }) {
  if (!bottleneck) return UNKNOWN;
  const words = (name) => name.replace(/_us$/, "").replaceAll("_", " ");
  const parts = Object.entries(times ?? {}).filter(([, us]) => us >= 1_000).sort(([, a], [, b]) => b - a);
  return [words(bottleneck), small(parts.map(([name, us]) => `${words(name)} ${duration(us / 1_000)}`).join(", "))];
}

// The speed and the bottleneck describe only the copying, so a move that was stuck would look healthy once it has ended.
function stallNote({ outcome, elapsed_ms: elapsedMs, copy_times: times }) {
  if (!outcome || !times) return null;
  const stalledMs = elapsedMs - sum(Object.values(times), (us) => us / 1_000);
  return stalledMs >= Math.max(STALL_MIN_MS, elapsedMs / 2) && small(`${duration(stalledMs)} without copying`, "warn");
}

const endTime = (end) => [end.toLocaleTimeString(), end.toDateString() !== new Date().toDateString() && small(end.toLocaleDateString())];

function moveRow(move) {
  const { bytes_done: done, outcome } = move;
  const total = done + move.bytes_left;
  const freezeUs = move.freeze_us || move.frozen_for_us;
  return [
    [`${move.topic}/${move.partition}`, small(`${move.source} → ${move.target}`)],
    [
      outcome === "flipped" ? badge("done", "good") : badge((outcome || move.phase).replaceAll("_", " "), "warn"),
      move.waits_for && small(`for ${move.waits_for}, which goes first`),
      small(move.last_error, "bad"),
      small(move.damage, "bad"),
    ],
    outcome ? size(done) : move.percent == null ? UNKNOWN : [`${size(done)} of ${size(total)}`, gauge("Copied", done, total)],
    move.ended_at_ms ? endTime(new Date(move.ended_at_ms)) : UNKNOWN,
    move.bytes_per_s ? `${size(move.bytes_per_s)}/s` : UNKNOWN,
    bottleneckCell(move),
    [duration(move.elapsed_ms), move.eta_ms && small(`${duration(move.eta_ms)} left`), stallNote(move)],
    [count(move.passes), move.passes && move.tails.length && small(`last tail ${size(move.tails.at(-1))}`)],
    freezeUs ? [duration(freezeUs / 1_000), !outcome && !move.freeze_us && small("frozen now", "warn")] : UNKNOWN,
    move.ready_us ? [duration(move.ready_us / 1_000), move.reread_bytes > 0 && small(`${size(move.reread_bytes)} read again`)] : UNKNOWN,
  ];
}

function moveSentence({ topic, partition, source, target, percent, bytes_done: done, bytes_left: left, eta_ms: etaMs, last_error: error }) {
  return note([
    element("strong", {}, `${topic}/${partition} is ${error ? "held up on its way" : "moving"}`),
    ` from ${source} to ${target}`,
    percent != null && `: ${size(done)} of ${size(done + left)} copied`,
    etaMs && `, ${duration(etaMs)} left`,
    ".",
    small(error, "bad"),
  ], "");
}

export function showBanner(id, moves) {
  const more = moves.length - BANNER_MOVES_MAX;
  const heldUpFirst = [...moves].sort((a, b) => !a.last_error - !b.last_error);
  show(id, heldUpFirst.slice(0, BANNER_MOVES_MAX).map(moveSentence), more > 0 && note(`${counted(more, "more partition is", "more partitions are")} moving.`));
}

// The node lists the finished moves in the order of their ends. Only a move's target knows of it, so those of `silentIds` are missing.
export function showMoves({ moves, finished }, silentIds, wantsAll) {
  const latestFirst = finished.toReversed();
  const few = [...moves.slice(0, RUNNING_MAX), ...latestFirst.slice(0, FINISHED_MAX)];
  const all = [...moves, ...latestFirst];
  const rows = (wantsAll ? all : few).map(moveRow);

  show("moves",
    note(moves.length ? `${count(moves.length)} running` : "No partition is moving."),
    silentIds.length && note(`Finished moves to ${listed("node", silentIds)} cannot be listed now.`, "warn"),
    rows.length && table(HEADS, rows));
  $("all-moves").hidden = few.length === all.length;
  show("all-moves", wantsAll ? "Show fewer moves" : `Show all ${count(all.length)} moves`);
}
