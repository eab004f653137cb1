// The detail of a failure: the stack traces of an error and of those inside it.

import { cut } from "./text.js";
import { membersOf } from "./thrown.js";

/** What a node keeps of a detail. */
const DETAIL_MAX_BYTES = 4_096;
/** With more, each would be left too few frames. */
const ERRORS_MAX = 5;
/** The first frame of the code that calls handlers. A bundle hides the path, and keeps them. */
const WORKER_FRAME =
  /(?:\n {4}at .*runInAsyncScope.*)?\n {4}at .*[\\/](?:narad|schema.javascript)[\\/]dist[\\/]worker[\\/]/;

/** Undefined if there is no frame to show. */
export function traceOf(thrown: unknown): string | undefined {
  try {
    const errors = errorsIn(thrown);
    if (!errors.some(framesOf)) return undefined;

    // What one error does not use is left to the later ones.
    let trace = "";
    for (const [index, error] of errors.entries()) {
      const share = (DETAIL_MAX_BYTES - Buffer.byteLength(trace)) / (errors.length - index);
      trace += section(index === 0 ? "" : "\nCaused by: ", error, Math.floor(share));
    }
    return trace;
  } catch {
    // A getter of the error has thrown too.
    return undefined;
  }
}

/** Each error comes before those inside it, so the reason's are among the first. */
function errorsIn(thrown: unknown, found: Error[] = []): Error[] {
  if (thrown instanceof Error && found.length < ERRORS_MAX && !found.includes(thrown)) {
    found.push(thrown);
    for (const member of membersOf(thrown)) errorsIn(member, found);
  }
  return found;
}

/** The message and the innermost frames. Other properties are left out: they can hold secrets. */
function section(prefix: string, error: Error, maxBytes: number): string {
  const frames = framesOf(error);
  const messageBytes = Math.max(maxBytes - Buffer.byteLength(frames), maxBytes >> 1);
  const message = cut(
    prefix + [error.name, error.message].filter(Boolean).join(": "),
    messageBytes,
  );

  const room = maxBytes - Buffer.byteLength(message);
  const kept = cut(frames, room);
  return message + (Buffer.byteLength(frames) > room ? kept.replace(/\n.*$/, "") : kept);
}

/** Each begins with a line break. */
function framesOf(error: Error): string {
  // The message can hold another program's frames.
  const stack = String(error.stack).replace(String(error.message), "");
  const start = stack.indexOf("\n    at ");
  return start < 0 ? "" : (stack.slice(start).split(WORKER_FRAME)[0] as string);
}
