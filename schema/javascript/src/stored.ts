import { decodeBytes, decodeHeaders, decodeKey, type Message, setData } from "./codec.js";
import type { Replayed } from "./types.js";

/** A record as replays and handlers see it. */
export class StoredJob<Data> implements Replayed<Data> {
  readonly topic: string;
  readonly partition: number;
  readonly offset: number;
  readonly data!: Data;
  readonly key: string | Uint8Array | undefined;
  readonly headers: Record<string, string | Uint8Array>;
  readonly dedupId: string | undefined;
  readonly timestampMs: number;
  readonly #message: Message;

  constructor(message: Message) {
    this.topic = message.topic;
    this.partition = message.partition;
    this.offset = message.offset;
    setData(this, message);
    this.key = decodeKey(message);
    this.headers = message.headers ? decodeHeaders(message) : {};
    this.dedupId = message.dedup_id;
    this.timestampMs = message.timestamp_ms;
    this.#message = message;
  }

  get bytes(): Uint8Array {
    return decodeBytes(this.#message);
  }
}
