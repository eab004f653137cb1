// Reads the files of secrets and certificates, with errors that name them.

import { readFileSync } from "node:fs";
import { NaradError } from "./errors.js";

export interface File {
  path: string;
  bytes: Buffer;
}

export function unreadable(path: string, why: string): NaradError {
  return new NaradError("invalid", `cannot read ${path}: ${why}`, "check the file and its owner");
}

export function readFile(path: string): File {
  try {
    return { path, bytes: readFileSync(path) };
  } catch (error) {
    throw unreadable(path, (error as Error).message);
  }
}

/** Takes the byte order marks that editors add. */
export function textOf({ bytes }: File): string {
  return bytes.toString().replaceAll("\ufeff", "");
}
