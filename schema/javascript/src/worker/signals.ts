// Closes the process's workers at a stop signal, and leaves the rest to the application.

const SIGNALS = ["SIGINT", "SIGTERM", "SIGHUP"] as const;
/** A terminal and `npm` both deliver one Ctrl-C, which must not count as two. */
const REPEAT_MS = 1_000;
/** How long the program may clean up after its workers before the signal ends it. */
const CLEANUP_MS = 5_000;

/** Other copies of this package, also of other releases, rely on this key and these two types. */
const SHARED_KEY = Symbol.for("narad.closeOnSignals");
type Close = (signal: string, force: boolean) => void;
type Register = (close: Close) => () => void;

const workers = new Set<Close>();
let firstMs: number | undefined;
let isForced = false;
/** A signal that would have ended the process, had no worker listened. */
let deferred: NodeJS.Signals | undefined;

/**
 * The listeners of the package signal-exit, in versions 3 and 4. Many libraries load it. It ends
 * the process only if nobody else listens, so a signal cannot be left to it.
 */
function passiveListeners(): number {
  const ofVersion3 = Reflect.get(process, "__signal_exit_emitter__")?.count ?? 0;
  const ofVersion4 = Reflect.get(globalThis, Symbol.for("signal-exit emitter"))?.count ?? 0;
  return ofVersion3 + ofVersion4;
}

function onSignal(signal: NodeJS.Signals): void {
  // A repeat counts too: a listener that was added with `once` may raise it to end the process.
  const isHandled = process.listenerCount(signal) > 1 + passiveListeners();
  if (!isHandled) deferred ??= signal;

  const nowMs = performance.now();
  firstMs ??= nowMs;
  isForced = nowMs > firstMs + REPEAT_MS;

  for (const close of workers) close(signal, isForced);
}

/** Returns the function to call when the worker has ended. */
export function closeOnSignals(close: Close): () => void {
  // The first copy listens for all, or each would take the others' listeners for the application's.
  const shared = process as { [SHARED_KEY]?: Register };
  shared[SHARED_KEY] ??= register;
  return shared[SHARED_KEY](close);
}

function register(close: Close): () => void {
  // Coming first, the listener still sees those that the application has added with `once`.
  if (workers.size === 0) for (const name of SIGNALS) process.prependListener(name, onSignal);
  workers.add(close);

  // A worker that starts during the stop would put it off for ever.
  if (deferred) close(deferred, isForced);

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
