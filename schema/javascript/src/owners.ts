// Which node owns the partition of a key or a dedup id, whose turn it is to take the other jobs,
// and which owners new ids should avoid.

import { randomInt, randomUUID } from "node:crypto";
import type { Cluster } from "./cluster.js";
import { asValue, NaradError } from "./errors.js";
import { Turns } from "./turns.js";

/** With one healthy owner in ten, one id in a thousand still misses it. */
const ID_DRAWS_MAX = 64;
/** How often the owners are looked up while they are used, and how often while one is away. */
const AGE_MS = 10_000;
const TROUBLED_AGE_MS = 1_000;
/** Jobs wait for the lookup if the last one is older than this. */
const EXPIRY_MS = 30_000;
/** Long enough to leave a silent node. Jobs can also be sent without the owners. */
const LOOKUP_MS = 2_000;
/** How long a node needs to suspect a peer, and this client to hear of that. */
const DOUBT_MS = 3_000;

/** A node's answer. */
export interface Layout {
  node: string;
  /** By partition. */
  owners: string[];
  avoided: string[];
  ordered: boolean;
  dedup_window_ms: number;
  dedup_until_done: boolean;
}

/** As nodes do it: FNV-1a, the finaliser of MurmurHash3, and then the high bits. */
export function partitionForKey(key: string | Buffer, partitions: number): number {
  // The loop multiplies by 2^40 + 0x1b3 in two halves, since BigInt is slow.
  let high = 0xcbf29ce4;
  let low = 0x84222325;
  for (const byte of typeof key === "string" ? Buffer.from(key) : key) {
    const mixed = (low ^ byte) >>> 0;
    const product = mixed * 0x1b3;
    high = (Math.imul(high, 0x1b3) + (mixed << 8) + Math.floor(product / 2 ** 32)) >>> 0;
    low = product >>> 0;
  }

  let hash = (BigInt(high) << 32n) | BigInt(low);
  hash = BigInt.asUintN(64, (hash ^ (hash >> 33n)) * 0xff51afd7ed558ccdn);
  hash = BigInt.asUintN(64, (hash ^ (hash >> 33n)) * 0xc4ceb9fe1a85ec53n);
  return Number(((hash ^ (hash >> 33n)) * BigInt(partitions)) >> 64n);
}

/** What all queues of one topic know of its owners. */
export class Owners {
  /** Undefined until a node has answered. */
  layout: Layout | undefined;
  /** Whether one owner's jobs can hold up a request for long, or fail again and again. */
  mayHoldUp = false;
  /** Changes with that, when keys get other owners, and when the topic gets another order. */
  version = 0;
  /** Each owner once. */
  nodes: string[] = [];
  /** They begin anywhere, so that processes which add little spread too. */
  readonly turns = new Turns(randomInt(1 << 24));
  readonly #cluster: Cluster;
  readonly #path: string;
  readonly #doubtedUntilMs = new Map<string, number>();
  #lookup: Promise<void> | undefined;
  #lookedUpMs = -Infinity;
  #ageMs = AGE_MS;

  constructor(cluster: Cluster, topicPath: string) {
    this.#cluster = cluster;
    this.#path = `${topicPath}/owners`;
  }

  /** Begins a lookup if one is due. Returns it only if it is worth waiting for. */
  refresh(): Promise<void> | undefined {
    const ageMs = performance.now() - this.#lookedUpMs;
    if (ageMs < this.#ageMs) return undefined;

    this.#lookup ??= this.#lookUp();
    const isNeeded = !this.layout || ageMs > EXPIRY_MS;
    return isNeeded ? this.#lookup : undefined;
  }

  ownerOf(key: string | Buffer): string | undefined {
    const owners = this.layout?.owners;
    return owners?.[partitionForKey(key, owners.length)];
  }

  /** Whether jobs without key and id go around this owner, because it was slow or busy. */
  isSkipped(owner: string | undefined): boolean {
    return this.turns.skipped(this.nodes, performance.now()).has(owner);
  }

  /** A job with this key or id has not reached its owner, which the node may soon avoid. */
  doubt(key: string | Buffer): void {
    const owner = this.ownerOf(key);
    if (owner === undefined || owner === this.layout?.node) return;

    this.#ageMs = TROUBLED_AGE_MS;
    this.#doubtedUntilMs.set(owner, performance.now() + DOUBT_MS);
  }

  /** The owners that new ids should avoid; none if there is no better one. */
  avoided(): string[] {
    if (this.nodes.length < 2) return [];

    const healthy = this.nodes.filter(
      (id) =>
        !this.layout?.avoided.includes(id) &&
        !this.#doubtedUntilMs.has(id) &&
        !this.#cluster.roster.suspects.hasNode(id),
    );
    if (healthy.length === 0) return [];

    const slow = this.turns.skipped(healthy, performance.now());
    return this.nodes.filter((id) => !healthy.includes(id) || slow.has(id));
  }

  /** Returns this id, or a new one if its owner is among the `avoided`. */
  drawAround(avoided: string[], first: string): string {
    let id = first;
    for (let draws = 1; draws < ID_DRAWS_MAX; draws++) {
      if (!avoided.includes(this.ownerOf(id) as string)) break;
      id = randomUUID();
    }
    return id;
  }

  async #lookUp(): Promise<void> {
    const beganMs = performance.now();
    const path = this.#path;
    const request = { method: "GET", path, expects: "owners", limitMs: LOOKUP_MS } as const;
    const answer = await this.#cluster.send(request, { atSuspect: "repeat" }).catch(asValue);
    const hasFailed = answer instanceof NaradError;
    const layout = hasFailed ? undefined : (answer.lines[0] as Layout | undefined);

    this.#lookup = undefined;
    this.#lookedUpMs = performance.now();
    if (layout) this.#adopt(layout);

    // Only an answer can end a doubt, and only one that was asked for after the doubt's time.
    for (const [owner, untilMs] of this.#doubtedUntilMs) {
      if (!hasFailed && untilMs < beganMs) this.#doubtedUntilMs.delete(owner);
    }

    const isCalm = layout?.avoided.length === 0 && this.#doubtedUntilMs.size === 0;
    this.#ageMs = isCalm ? AGE_MS : TROUBLED_AGE_MS;
  }

  #adopt(layout: Layout): void {
    const hasMoved = layout.owners.join() !== this.layout?.owners.join();
    const mayHoldUp = layout.ordered || layout.dedup_until_done || layout.avoided.length > 0;
    const hasNewRules = layout.ordered !== this.layout?.ordered || mayHoldUp !== this.mayHoldUp;
    if (hasMoved || hasNewRules) this.version += 1;

    this.mayHoldUp = mayHoldUp;
    this.layout = layout;
    this.nodes = [...new Set(layout.owners)];
  }
}
