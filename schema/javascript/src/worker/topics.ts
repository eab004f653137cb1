// A worker's topics, and the order in which it polls them.

import { checkTopic, checkWhole } from "../checks.js";
import type { Trail } from "../cluster.js";
import type { Topics } from "../types.js";
import type { Setup } from "./state.js";
import { Visits } from "./visits.js";

/** A job from the last topic costs one poll of each earlier topic. */
const TOPICS_MAX = 64;
/** A higher weight would act like strict priority. */
const WEIGHT_MAX = 1_000_000;

interface Settings {
  visibility_ms: number;
  max_deliveries: number;
  retry_backoff: string;
  ordered: boolean;
  paused: boolean;
  max_rate: string;
}

interface Description {
  settings: Settings;
  partitions: { owner: string }[];
}

export class Source {
  readonly name: string;
  readonly path: string;
  readonly weight: number | undefined;
  readonly visits = new Visits();
  readonly pollTrail: Trail = {};
  /** The topic is known to exist, so it can be polled even before its settings have come. */
  isFound = false;
  isOrdered = false;
  settings: Settings | undefined;
  /** By partition. */
  owners: string[] = [];
  describedMs = -Infinity;
  /** Each job advances it by the inverse of the weight, and the earliest topic is asked first. */
  virtualTime = 0;
  isCutOff = false;
  hasLongPoll = false;
  /** Until this time, its polls do not wait for slow owners. */
  hurryUntilMs = 0;
  readonly #describeTrail: Trail = {};
  #describing: Promise<Settings> | undefined;

  constructor(name: string, weight: number | undefined) {
    this.name = checkTopic(name);
    this.path = `/v1/topics/${name}`;
    this.weight = weight;
  }

  /** Reads the settings anew. Concurrent callers share the request. */
  describe(setup: Setup): Promise<Settings> {
    this.#describing ??= this.#readSettings(setup).finally(() => {
      this.#describing = undefined;
    });
    return this.#describing;
  }

  /** Finds the topic by a lookup that, unlike `describe`, waits for no owner. */
  async locate({ cluster }: Setup): Promise<void> {
    const owners = cluster.ownersOf(this.path);
    await owners.refresh();
    if (!owners.layout || this.isFound) return;

    this.isFound = true;
    this.isOrdered = owners.layout.ordered;
    this.owners = owners.layout.owners;
  }

  async #readSettings({ cluster, log }: Setup): Promise<Settings> {
    this.describedMs = performance.now();
    const plan = { atSuspect: "repeat", trail: this.#describeTrail } as const;
    const request = { method: "GET", path: this.path, expects: "topic" } as const;
    const { lines } = await cluster.send(request, plan);

    const { settings, partitions } = lines[0] as Description;
    if (settings.paused && !this.settings?.paused) {
      log(`${this.name} is paused; nothing comes until narad topic resume`);
    }

    this.isFound = true;
    this.isOrdered = settings.ordered;
    this.owners = partitions.map((partition) => partition.owner);
    this.settings = settings;
    return settings;
  }
}

function entriesOf(topics: Topics): [string, (number | string)?][] {
  if (Array.isArray(topics)) return topics.map((name) => [name]);
  if (typeof topics !== "string") return Object.entries(topics ?? {});

  return topics.split(",").map((entry) => {
    const [name = "", ...weight] = entry.split("=").map((part) => part.trim());
    const text = weight.join("=");
    return weight.length === 0 ? [name] : [name, /^\+?\d+$/.test(text) ? Number(text) : text];
  });
}

export function parseTopics(topics: Topics): Source[] {
  const entries = entriesOf(topics);
  if (entries.length < 1 || entries.length > TOPICS_MAX) {
    throw new RangeError(`a worker takes 1 to ${TOPICS_MAX} topics`);
  }

  return entries.map(([name, weight], index) => {
    if (name === "") throw new TypeError("a topic's name is empty");
    if (entries.findIndex(([other]) => other === name) < index) {
      throw new TypeError(`the topic ${name} is named twice`);
    }

    if (weight !== undefined) checkWhole(`the weight of ${name}`, weight as number, 1, WEIGHT_MAX);
    return new Source(name, weight as number | undefined);
  });
}

/** One poll of a round: its slots if all earlier topics are empty, and its part of the window. */
export interface Turn {
  source: Source;
  room: number;
  ahead: number;
}

function weightOf(source: Source): number {
  return source.weight ?? 1;
}

/** Shares jobs among weighted topics by stride scheduling. Other lists keep their order. */
export class Schedule {
  readonly #sources: Source[];
  readonly #totalWeight: number;
  readonly hasWeights: boolean;

  constructor(sources: Source[]) {
    this.#sources = sources;
    this.#totalWeight = sources.reduce((sum, source) => sum + weightOf(source), 0);
    this.hasWeights = sources.some((source) => source.weight !== undefined);

    // It begins at a random place, so that workers of a few jobs keep the shares too.
    let lot = Math.random() * this.#totalWeight;
    for (const source of sources) {
      const isFirst = 0 <= lot && lot < weightOf(source);
      source.virtualTime = isFirst ? 0 : Math.random() / weightOf(source);
      lot -= weightOf(source);
    }
  }

  pollOrder(room: number, ahead: number): Turn[] {
    if (!this.hasWeights) return this.#sources.map((source) => ({ source, room, ahead }));

    const heaviest = Math.max(...this.#sources.map(weightOf));
    const ordered = [...this.#sources].sort(
      (first, second) => first.virtualTime - second.virtualTime,
    );

    let weightLeft = this.#totalWeight;
    return ordered.map((source) => {
      const weight = weightOf(source);
      const share = Math.ceil((room * weight) / weightLeft);
      weightLeft -= weight;
      return { source, room: share, ahead: Math.floor((ahead * weight) / heaviest) };
    });
  }

  /** A topic earns no credit while it is empty. */
  charge(source: Source, jobs: number): void {
    const now = source.virtualTime;
    for (const other of this.#sources) other.virtualTime = Math.max(other.virtualTime - now, 0);
    source.virtualTime = jobs / weightOf(source);
  }
}
