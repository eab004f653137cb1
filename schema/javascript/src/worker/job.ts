import { StoredJob } from "../stored.js";
import type { Job } from "../types.js";
import type { Lease } from "./state.js";

/** What a handler sees. The parts that few handlers use are made on demand. */
export class LeasedJob<Data> extends StoredJob<Data> implements Job<Data> {
  readonly deliveries: number;
  readonly #lease: Lease;
  #controller: AbortController | undefined;

  constructor(lease: Lease) {
    super(lease.message);
    this.deliveries = lease.message.deliveries;
    this.#lease = lease;
  }

  get leaseLost(): boolean {
    return this.#lease.isLost;
  }

  get signal(): AbortSignal {
    this.#controller ??= new AbortController();
    return this.#controller.signal;
  }

  abort(why: Error): void {
    this.#controller ??= new AbortController();
    this.#controller.abort(why);
  }
}
