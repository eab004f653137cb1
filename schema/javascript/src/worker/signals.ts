// Closes the process's workers at a stop signal, and leaves the rest to the application.

const SIGNALS = ["SIGINT", "SIGTERM", "SIGHUP"] as const;
/** A terminal and `npm` both deliver one Ctrl-C, which must not count as two. */
const REPEAT_MS = 1_000;
/** How long the program may clean up after its workers before the signal ends it. */
const CLEANUP_MS = 5_000;

type Close = (force: boolean) => void;

const workers = new Set<Close>();
let firstMs: number | undefined;
let isForced = false;
/** A signal that would have ended the process, had no worker listened. */
let deferred: NodeJS.Signals | undefined;

function onSignal(signal: NodeJS.Signals): void {
  const nowMs = performance.now();
  if (firstMs === undefined && process.listenerCount(signal) === 1) deferred = signal;
  firstMs ??= nowMs;
  isForced = nowMs > firstMs + REPEAT_MS;

  for (const close of workers) close(isForced);
}

/** Returns the function to call when the worker has ended. */
export function closeOnSignals(close: Close): () => void {
  // Coming first, the listener still sees those that the application has added with `once`.
  if (workers.size === 0) for (const name of SIGNALS) process.prependListener(name, onSignal);
  workers.add(close);

  return () => {
    workers.delete(close);
    if (workers.size > 0) return;

    for (const name of SIGNALS) process.off(name, onSignal);

    // A server in the same process would otherwise outlive its stop.
    const cleanupMs = isForced ? 0 : CLEANUP_MS;
    if (deferred) setTimeout(process.kill, cleanupMs, process.pid, deferred).unref();
    deferred = undefined;
    firstMs = undefined;
  };
}
