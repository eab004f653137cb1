import { decodeBytes, decodeHeaders, decodeKey, setData } from "../codec.js";
import type { Job } from "../types.js";
import type { Lease } from "./state.js";

/** What a handler sees. The parts that few handlers use are made on demand. */
export class LeasedJob<Data> implements Job<Data> {
  readonly topic: string;
  readonly partition: number;
  readonly offset: number;
  readonly data!: Data;
  readonly key: string | Uint8Array | undefined;
  readonly headers: Record<string, string | Uint8Array>;
  readonly dedupId: string | undefined;
  readonly timestampMs: number;
  readonly deliveries: number;
  readonly #lease: Lease;
  #controller: AbortController | undefined;

  constructor(lease: Lease) {
    const { message } = lease;
    this.topic = message.topic;
    this.partition = message.partition;
    this.offset = message.offset;
    setData(this, message);
    this.key = decodeKey(message);
    this.headers = message.headers ? decodeHeaders(message) : {};
    this.dedupId = message.dedup_id;
    this.timestampMs = message.timestamp_ms;
    this.deliveries = message.deliveries;
    this.#lease = lease;
  }

  get bytes(): Uint8Array {
    return decodeBytes(this.#lease.message);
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
