// Shows what producers wrote: keys that can be told apart, excerpts, and whole texts to copy.

import { count, element, present, small } from "./parts.js";

// A key of many kilobytes would bury the others.
export const KEY_MAX_CHARS = 120;
// An emoji counts as one character, although it has joiners and selectors that are otherwise spelled out.
const CHARACTERS = /\p{RGI_Emoji}|./gsv;
const EMOJI = /^\p{RGI_Emoji}$/v;
// These would hide or reorder text, so that one key could pass for another.
const UNSEEN = /[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}]/u;
// The text that an excerpt shows before a match.
const LEAD_CHARS = 200;

// A space is seen only if it stands alone between two other characters. An accent after its letter looks like the accented letter.
function isSeen(char, at, chars) {
  if (char === " ") return [chars[at - 1], chars[at + 1]].every((other) => other && other !== " ");
  const pair = (chars[at - 1] ?? "") + char;
  if (/\p{M}/u.test(char) && pair.normalize().length < pair.length) return false;
  return EMOJI.test(char) || !UNSEEN.test(char);
}

const spelled = (char) => element("span", { class: "warn" }, `\\u{${char.codePointAt(0).toString(16)}}`);

export function keyText({ key, key_encoding: encoding }) {
  if (!key) return element("span", { class: "muted" }, key == null ? "no key" : "the empty key");

  const chars = [];
  for (const [char] of key.matchAll(CHARACTERS)) {
    if (chars.length === KEY_MAX_CHARS) break;
    chars.push(char);
  }

  const isCut = chars.join("") !== key;
  const shown = chars.map((char, at) => (isSeen(char, at, chars) ? char : spelled(char)));
  const remarks = [encoding && "binary, in base64", isCut && `cut from ${count([...key].length)} characters`];
  return [element("code", { class: "key-text" }, shown, isCut && "…"), small(present(remarks).join(" · "))];
}

// The start and the end of the first match, in any letter case.
function find(text, searched) {
  const literal = searched && new RegExp(searched.replace(/[\\^$.*+?()[\]{}|/]/g, "\\$&"), "iu");
  const found = literal && literal.exec(text);
  return found ? [found.index, found.index + found[0].length] : null;
}

function marked(text, searched) {
  const [from, to] = find(text, searched) ?? [];
  return to ? [text.slice(0, from), element("mark", {}, text.slice(from, to)), text.slice(to)] : text;
}

// The start of a text, or its part around the first match if that lies further on.
export function excerpt(text, most, searched) {
  const [matchFrom, matchTo] = find(text, searched) ?? [0, 0];
  const from = matchTo > most ? Math.max(0, matchFrom - LEAD_CHARS) : 0;
  // A cut may have split a surrogate pair.
  const part = text.slice(from, from + most).replace(/\p{Surrogate}/gu, "");
  return [from > 0 && "…", marked(part, searched), from + most < text.length && "…"];
}

// `navigator.clipboard` is missing over plain HTTP. The event gets the text as it is, where a selection would change its line ends.
function copy(shown, text) {
  const put = (event) => {
    event.clipboardData.setData("text/plain", text);
    event.preventDefault();
  };
  getSelection().selectAllChildren(shown);
  document.addEventListener("copy", put);
  const isCopied = document.execCommand("copy");
  document.removeEventListener("copy", put);
  if (isCopied) getSelection().removeAllRanges();
  return isCopied;
}

export function wholeText(title, text, searched) {
  const shown = element("pre", { class: "whole", tabindex: 0, "aria-label": title }, marked(text, searched));
  const button = element("button", { type: "button", "aria-label": `Copy: ${title}` }, "Copy");
  button.onclick = () => {
    button.textContent = copy(shown, text) ? "Copied" : "Selected, but not copied";
  };
  return [element("div", { class: "bar" }, element("h3", {}, title), button), shown];
}
