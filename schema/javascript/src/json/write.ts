// Writes data as JSON from which `readJson` gets the same values back, or refuses it.
//
// `JSON.stringify` turns a Set into {} and NaN into null without a word. A replacer can catch that,
// but is several times slower, so a quick look first passes the data that needs none.

import { isDate } from "node:util/types";
import { MARK, placeIn } from "./marks.js";

/** The quick look ends here, since the data may be a circle. */
const PLAIN_DEPTH_MAX = 64;
const MARKED = new RegExp(`"${MARK}([^"]+)"`, "g");

const AS_FIELDS = "pass a plain object with the values that the job needs, or give it a toJSON";
const REMEDIES = new Map([
  ["Set", "pass [...set]"],
  ["Map", "pass [...map] or Object.fromEntries(map)"],
  ["Uint8Array", "pass the bytes in base64, or as the whole data"],
]);

type Fields = Record<string, unknown>;

export function writeJson(data: unknown): string {
  if (isPlain(data, 0)) return JSON.stringify(data);

  const places = new Map<unknown, string>();

  function replace(this: Fields, key: string, value: unknown): unknown {
    const holderPlace = places.get(this);
    const place = holderPlace === undefined ? "data" : placeIn(this, holderPlace, key);

    const isOptional = holderPlace !== undefined && !Array.isArray(this);
    if (value === undefined && isOptional) return value;

    // Its `toJSON` has hidden a NaN.
    if (value === null && isInvalidDate(this[key])) {
      throw refusal(place, "an invalid Date", "pass a valid one, or null");
    }

    if (typeof value !== "object" || value === null) return replacePrimitive(place, value);

    checkObject(place, value);
    places.set(value, place);
    return value;
  }

  return JSON.stringify(data, replace).replace(MARKED, "$1");
}

/** Whether `JSON.stringify` surely keeps this value by itself. */
function isPlain(value: unknown, depth: number): boolean {
  if (typeof value === "string" || typeof value === "boolean" || value === null) return true;
  if (typeof value === "number") return isPlainNumber(value);
  if (typeof value !== "object" || depth === PLAIN_DEPTH_MAX) return false;

  const { toJSON } = value as Fields;
  if (toJSON !== undefined) return toJSON === Date.prototype.toJSON && !isInvalidDate(value);

  if (Array.isArray(value)) {
    for (const item of value) if (!isPlain(item, depth + 1)) return false;
    return !hasNamedProperty(value);
  }

  if (Object.getPrototypeOf(value) !== Object.prototype || hasSymbolKey(value)) return false;
  for (const key in value) {
    const field = (value as Fields)[key];
    if (field !== undefined && !isPlain(field, depth + 1)) return false;
  }
  return true;
}

function isPlainNumber(value: number): boolean {
  return Math.abs(value) <= Number.MAX_SAFE_INTEGER && !Object.is(value, -0);
}

function isInvalidDate(value: unknown): boolean {
  return isDate(value) && Number.isNaN(value.getTime());
}

/** `Object.keys` would make a string of each index. */
function hasNamedProperty(array: unknown[]): boolean {
  return Object.values(array).length > array.length;
}

function hasSymbolKey(value: object): boolean {
  const symbols = Object.getOwnPropertySymbols(value);
  return symbols.some((symbol) => Object.prototype.propertyIsEnumerable.call(value, symbol));
}

function replacePrimitive(place: string, value: unknown): unknown {
  if (typeof value === "string" || typeof value === "boolean" || value === null) return value;
  if (typeof value === "number") return replaceNumber(place, value);
  if (value === undefined) throw refusal(place, "undefined", "pass null");
  if (typeof value !== "bigint") throw refusal(place, `a ${typeof value}`, "leave it out");

  if (Number.isSafeInteger(Number(value))) {
    const kind = "a BigInt that would arrive as a number";
    throw new TypeError(`${place} is ${kind}; pass Number(value) or String(value)`);
  }
  return MARK + value;
}

function replaceNumber(place: string, value: number): number | string {
  if (isPlainNumber(value)) return value;
  if (!Number.isFinite(value)) throw refusal(place, String(value), "pass null or a string");

  // In plain digits, -0 would lose its sign, and 2 ** 60 would be read as another integer.
  return MARK + (value === 0 ? "-0.0" : value.toExponential());
}

function checkObject(place: string, value: object): void {
  if (Array.isArray(value)) {
    if (!hasNamedProperty(value)) return;
    throw refusal(place, "an array with named properties", "pass [...array], or an object");
  }

  const kind = Object.prototype.toString.call(value).slice("[object ".length, -1);
  if (kind !== "Object") {
    throw refusal(place, `of the type ${kind}`, REMEDIES.get(kind) ?? AS_FIELDS);
  }

  if (hasSymbolKey(value)) throw refusal(place, "an object with a symbol as a key", AS_FIELDS);
  if (hidesValues(value)) {
    throw refusal(place, "an object with getters, or inherited or private fields", AS_FIELDS);
  }
}

/** An instance of a class arrives as its own fields, so they must be all that it shows. */
function hidesValues(value: object): boolean {
  const parents: object[] = [];
  for (let at = Object.getPrototypeOf(value); at; at = Object.getPrototypeOf(at)) parents.push(at);

  // The last is `Object.prototype`, which in a sandbox such as Jest's is not ours.
  const classes = parents.slice(0, -1);
  if (classes.length > 0 && Object.keys(value).length === 0) return true;

  return classes.some((prototype) => {
    const members = Object.entries(Object.getOwnPropertyDescriptors(prototype));
    return members.some(([name, member]) => {
      const isValue = member.get !== undefined || (member.enumerable && !isMethod(member));
      return isValue && !Object.hasOwn(value, name);
    });
  });
}

function isMethod(member: PropertyDescriptor): boolean {
  return typeof member.value === "function";
}

function refusal(place: string, kind: string, remedy: string): TypeError {
  return new TypeError(`${place} is ${kind}, which JSON cannot hold; ${remedy}`);
}
