// Jobs as lines of JSON. Data is stored as its JSON text, which every language can read.

import { isUint8Array } from "node:util/types";
import { checkMs } from "./checks.js";
import { readJson } from "./json/read.js";
import { writeJson } from "./json/write.js";
import type { JobOptions } from "./types.js";

/** Marks a value as bytes, since bytes can look like JSON. */
const TYPE_HEADER = "content-type";
const BYTES_TYPE = "application/octet-stream";

type HeaderValue = string | { base64: string };
type Fields = { payload: string } & Record<string, unknown>;

/** A leased record as a node sends it. */
export interface Message {
  topic: string;
  partition: number;
  offset: number;
  key?: string;
  key_encoding?: "base64";
  payload: string;
  payload_encoding?: "base64";
  timestamp_ms: number;
  headers?: Record<string, HeaderValue>;
  dedup_id?: string;
  receipt_handle: string;
  deliveries: number;
  alone?: boolean;
}

function base64(bytes: Uint8Array): string {
  return Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length).toString("base64");
}

function encodeText(name: string, value: string | Uint8Array): HeaderValue {
  if (typeof value === "string") return value;
  if (isUint8Array(value)) return { base64: base64(value) };

  throw new TypeError(`${name} must be a string or bytes`);
}

/** A job as a line of a batch. */
export function encodeJob(data: unknown, options: JobOptions, dedupId: string | undefined): string {
  const { payload, ...others } = jobFields(data, options, dedupId);

  // A node stores a string as its text, and other JSON as it is written. So only text that is not
  // JSON, or is the JSON of a string, has to be escaped.
  const needsEscape = isUint8Array(data) || payload.startsWith('"');
  const written = needsEscape ? JSON.stringify(payload) : payload;

  const rest = JSON.stringify(others).slice(1);
  return `{"payload":${written}${rest === "}" ? "" : ","}${rest}`;
}

/** The fields of a job's record, with its payload as the text to store. */
export function jobFields(data: unknown, options: JobOptions, dedupId: string | undefined): Fields {
  const isBytes = isUint8Array(data);
  const line: Fields = isBytes
    ? { payload: base64(data), payload_encoding: "base64" }
    : { payload: writeJson(data) };

  if (options.key !== undefined) {
    const key = encodeText("key", options.key);
    // HTTP could not name such a key in a cancel.
    if (options.key.length === 0) throw new TypeError("key cannot be empty; leave it out");

    line.key = typeof key === "string" ? key : key.base64;
    if (typeof key !== "string") line.key_encoding = "base64";
  }

  if (options.headers || isBytes) line.headers = encodeHeaders(options.headers ?? {}, isBytes);

  const delayMs = checkMs("delayMs", options.delayMs) ?? 0;
  if (delayMs > 0) line.delay_ms = Math.ceil(delayMs);

  if (options.at !== undefined) {
    const atMs = options.at instanceof Date ? options.at.getTime() : NaN;
    if (Number.isNaN(atMs)) throw new TypeError("at must be a valid Date");
    line.at_ms = atMs;
  }

  if (dedupId !== undefined) line.dedup_id = checkDedupId(dedupId);
  return line;
}

/** Exchanges one UUID for another in a line of `encodeJob`, whose last field is the id. */
export function replaceDedupId(line: string, uuid: string): string {
  const ending = `${uuid}"}`;
  return line.slice(0, -ending.length) + ending;
}

/** A node would take an empty id for none. */
export function checkDedupId(dedupId: string): string {
  if (typeof dedupId === "string" && dedupId !== "") return dedupId;
  throw new TypeError("dedupId must be a string that is not empty");
}

function encodeHeaders(headers: NonNullable<JobOptions["headers"]>, isBytes: boolean): unknown {
  if (typeof headers !== "object" || Symbol.iterator in headers) {
    throw new TypeError("headers must be a plain object");
  }

  const type = headers[TYPE_HEADER];
  if (type !== undefined && (type === BYTES_TYPE) !== isBytes) {
    throw new TypeError(`${TYPE_HEADER} is ${BYTES_TYPE} for bytes, and only for them`);
  }

  const all = Object.entries(isBytes ? { ...headers, [TYPE_HEADER]: BYTES_TYPE } : headers);
  return all.map(([name, value]) => [name, encodeText(`the header ${name}`, value)]);
}

/** The fields of a record that make its data. */
export type Payload = Pick<Message, "payload" | "payload_encoding" | "headers">;

export function decodeBytes(message: Payload): Buffer {
  return Buffer.from(message.payload, message.payload_encoding ?? "utf8");
}

/**
 * Data that would change fails only the code that reads it. So a handler can still use the job's
 * bytes, and one schedule does not keep the others from being listed.
 */
export function setData(holder: { data: unknown }, message: Payload): void {
  const isBytes = message.payload_encoding || message.headers?.[TYPE_HEADER] === BYTES_TYPE;

  try {
    holder.data = isBytes ? decodeBytes(message) : readJson(message.payload);
  } catch (error) {
    const get = (): never => {
      throw error;
    };
    Object.defineProperty(holder, "data", { get });
  }
}

export type Keyed = Pick<Message, "key" | "key_encoding">;

export function decodeKey({ key, key_encoding }: Keyed): string | Buffer | undefined {
  return key !== undefined && key_encoding ? Buffer.from(key, key_encoding) : key;
}

export function decodeHeaders(message: Message): Record<string, string | Buffer> {
  const own = Object.entries(message.headers ?? {}).filter(
    ([name, value]) => name !== TYPE_HEADER || value !== BYTES_TYPE,
  );

  const decode = (value: HeaderValue): string | Buffer =>
    typeof value === "string" ? value : Buffer.from(value.base64, "base64");
  return Object.fromEntries(own.map(([name, value]) => [name, decode(value)]));
}
