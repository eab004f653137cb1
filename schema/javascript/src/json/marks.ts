// What writing and reading share.

import { randomUUID } from "node:crypto";

/**
 * Before Node.js 21, the functions of `JSON` give no access to a number's text. So that text passes
 * through them in a string that begins with this mark, which no data has.
 */
export const MARK = randomUUID();

/** Names a property as a program would, as in `data.items[3]["unit price"]`. */
export function placeIn(holder: object, holderPlace: string, key: string): string {
  if (Array.isArray(holder)) return `${holderPlace}[${key}]`;
  if (/^[a-z_$][\w$]*$/i.test(key)) return `${holderPlace}.${key}`;
  return `${holderPlace}[${JSON.stringify(key)}]`;
}
