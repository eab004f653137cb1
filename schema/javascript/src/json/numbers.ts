// Finds the numbers in JSON that a double would change.
//
// This runs for every job. Printing each double and comparing the text would slow a worker by a
// third, so arithmetic passes the usual numbers first.

import { MARK } from "./marks.js";

const QUOTE = 0x22;
const MINUS = 0x2d;
const POINT = 0x2e;
const ZERO = 0x30;
const NINE = 0x39;
const CAPITAL_E = 0x45;
const BACKSLASH = 0x5c;
const SMALL_E = 0x65;

const NUMBER = /[\d.eE+-]+/y;
export const INTEGER = /^-?\d+$/;
/** A double holds every number of up to 15 digits. */
const SHORT_MAX = 1e15;
/** Up to here, the check of a fraction errs by less than a thousandth of its last digit. */
const SCALE_MAX = 1e12;
/** The most that `toExponential` gives. */
const DIGITS_MAX = 101;

/** Puts each number that would change into a marked string. The text must be valid JSON. */
export function markNumbers(text: string): string {
  let marked = "";
  let copiedTo = 0;

  for (let at = 0; at < text.length; ) {
    const end = skipHarmless(text, at);
    if (end > at) {
      at = end;
      continue;
    }

    const written = numberAt(text, at);
    if (!fits(written)) {
      marked += `${text.slice(copiedTo, at)}"${MARK}${written}"`;
      copiedTo = at + written.length;
    }
    at += written.length;
  }

  return copiedTo === 0 ? text : marked + text.slice(copiedTo);
}

/** Returns the end of what begins here, or `start` at a number that needs a closer look. */
function skipHarmless(text: string, start: number): number {
  const code = text.charCodeAt(start);
  if (code === QUOTE) return skipString(text, start);
  if (code === MINUS || isDigit(code)) return skipUsualNumber(text, start);
  return start + 1;
}

function isDigit(code: number): boolean {
  return ZERO <= code && code <= NINE;
}

function skipString(text: string, start: number): number {
  for (let quote = start; ; ) {
    quote = text.indexOf('"', quote + 1);

    let backslashes = 0;
    while (text.charCodeAt(quote - backslashes - 1) === BACKSLASH) backslashes += 1;
    if (backslashes % 2 === 0) return quote + 1;
  }
}

/** Passes short numbers, and long ones with a short fraction, such as precise times. */
function skipUsualNumber(text: string, start: number): number {
  let at = text.charCodeAt(start) === MINUS ? start + 1 : start;
  let whole = 0;
  let fraction = 0;
  let scale = 1;
  let isInFraction = false;

  for (; at < text.length; at++) {
    const code = text.charCodeAt(at);
    if (!isDigit(code)) {
      if (code === SMALL_E || code === CAPITAL_E) return start;
      if (code !== POINT) break;
      isInFraction = true;
    } else if (isInFraction) {
      fraction = 10 * fraction + (code - ZERO);
      scale *= 10;
    } else {
      whole = 10 * whole + (code - ZERO);
    }
  }

  if ((whole + 1) * scale <= SHORT_MAX) return at;
  if (whole > Number.MAX_SAFE_INTEGER || scale > SCALE_MAX) return start;

  // It fits if a double lies within half of its last digit.
  const keptFraction = whole + fraction / scale - whole;
  return Math.abs(keptFraction * scale - fraction) < 0.499 ? at : start;
}

function numberAt(text: string, start: number): string {
  NUMBER.lastIndex = start;
  NUMBER.test(text);
  return text.slice(start, NUMBER.lastIndex);
}

/** Whether the double gives the same digits back. */
function fits(written: string): boolean {
  const value = Number(written);
  if (!Number.isFinite(value)) return false;

  // Some larger integers fit too, but the type of an id should not depend on its last digits.
  if (Math.abs(value) > Number.MAX_SAFE_INTEGER && INTEGER.test(written)) return false;

  const shortest = String(value);
  if (shortest === written) return true;

  // Some programs print more digits of a double than it needs, as in 0.10000000000000001.
  const digits = significantDigits(written);
  if (digits === significantDigits(shortest)) return true;
  if (digits.length > DIGITS_MAX) return false;
  return digits === significantDigits(value.toExponential(digits.length - 1));
}

function significantDigits(written: string): string {
  const digits = written.replace(/[eE].*|[-.]/g, "");
  return /[1-9](?:\d*[1-9])?/.exec(digits)?.[0] ?? "";
}
