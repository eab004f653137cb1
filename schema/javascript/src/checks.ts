// Checks of arguments, which plain JavaScript does not get from the types.

/** Longer timers of Node.js would fire at once. */
export const TIMER_MAX_MS = 2 ** 31 - 1;

/** A Map, since a plain object would also find `constructor`. */
const OTHER_QUEUES = new Map([
  ["delay", "write delayMs"],
  ["jobId", "write dedupId"],
  ["opts", "put a job's options beside its data"],
  ["name", "jobs have no name; put it into their data, or use a topic for each"],
  ["attempts", "give maxDeliveries to Queue.create"],
  ["backoff", "give retryBackoff to Queue.create"],
  ["removeOnComplete", "give deleteAcked to Queue.create"],
  ["limiter", "give maxRate to Queue.create"],
  ["priority", "use a topic for each priority, and give a worker all of them"],
  ["repeat", "use Queue.setSchedule"],
  ["pattern", "write cron"],
  ["tz", "write zone"],
  ["every", "write everyMs"],
  ["host", 'write servers: ["http://host:7422"]'],
]);

export function checkNames(place: string, options: object, known: readonly string[]): void {
  if (typeof options !== "object" || options === null || Array.isArray(options)) {
    throw new TypeError(`${place} takes an object of options: ${known.join(", ")}`);
  }

  for (const name in options) {
    if (known.includes(name)) continue;

    const hint = OTHER_QUEUES.get(name) ?? `its options are ${known.join(", ")}`;
    throw new TypeError(`${place} has no option ${JSON.stringify(name)}; ${hint}`);
  }
}

export function checkWhole(name: string, value: number, least: number, most: number): number {
  if (Number.isInteger(value) && least <= value && value <= most) return value;

  const given = typeof value === "string" ? JSON.stringify(value) : String(value);
  throw new RangeError(`${name} must be a whole number from ${least} to ${most}, not ${given}`);
}

export function checkTimer(name: string, ms: number): number {
  return checkWhole(name, ms, 1, TIMER_MAX_MS);
}

/** A computed delay may have a fraction, or have passed already. */
export function checkMs(name: string, ms: number | undefined): number | undefined {
  if (ms === undefined || Number.isFinite(ms)) return ms;
  throw new TypeError(`${name} must be a number of milliseconds`);
}

export function checkTopic(name: string): string {
  return checkName("topic", name);
}

export function checkName(kind: string, name: string): string {
  // Anything else would change the path of a request.
  if (typeof name === "string" && /^[\w.-]+$/.test(name) && !/^\.\.?$/.test(name)) return name;

  const rule = `a ${kind}'s name has letters, digits, '.', '_' and '-'`;
  throw new TypeError(`${rule}, unlike ${JSON.stringify(name)}`);
}
