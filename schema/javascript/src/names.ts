// Looks up host names without holding up the program's own lookups.
//
// Node.js runs two lookups at a time and cannot cancel one, and a stopped node's name can take many
// seconds to fail. So connections share the open lookup of their name, and names take turns. Only a
// name's first lookup skips the queue, or a new process would wait for a dead first name.

import dns, { type LookupAddress, type LookupOptions } from "node:dns";
import type { LookupFunction } from "node:net";

/** A name that waits so long for its turn uses its last addresses, well within a probe's time. */
const TURN_WAIT_MS = 50;
/** More than clusters have nodes. Beyond it the oldest name is forgotten. */
const NAMES_MAX = 1_024;

type Found = LookupAddress[] | Error;

interface Name {
  last?: Found;
  open?: Promise<Found> | undefined;
}

const names = new Map<string, Name>();
/** Resolves when all lookups so far have ended. It holds at most one for each name. */
let queue: Promise<unknown> = Promise.resolve();

/** The `lookup` option of a connection that passes over so many of its name's addresses. */
export function lookupFrom(skipped: number): LookupFunction {
  return (host, options, callback) => {
    const name = names.get(host) ?? {};
    names.set(host, name);
    if (names.size > NAMES_MAX) names.delete(names.keys().next().value as string);

    name.open ??= enqueue(name, host, options);
    void name.open.then((found) => {
      if (!Array.isArray(found)) return callback(found, "", 0);

      const at = skipped % found.length;
      if (options.all) callback(null, [...found.slice(at), ...found.slice(0, at)]);
      else callback(null, found[at]?.address ?? "", found[at]?.family);
    });
  };
}

function enqueue(name: Name, host: string, options: LookupOptions): Promise<Found> {
  const { last } = name;
  const earlier = queue;

  return new Promise((resolve) => {
    const timer = Array.isArray(last) ? setTimeout(resolve, TURN_WAIT_MS, last) : undefined;

    queue = (last ? earlier : Promise.resolve()).then(async () => {
      clearTimeout(timer);
      name.last = await ask(host, options);
      name.open = undefined;
      resolve(name.last);
      await earlier;
    });
  });
}

/** It never rejects, which would end the queue. */
function ask(host: string, options: LookupOptions): Promise<Found> {
  return new Promise<Found>((resolve) => {
    dns.lookup(host, { ...options, all: true }, (error, found) => resolve(error ?? found));
  }).catch((error: Error) => error);
}
