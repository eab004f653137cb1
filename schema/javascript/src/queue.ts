import { randomUUID } from "node:crypto";
import { alter, setPaused } from "./alter.js";
import { checkName, checkNames, checkTimer, checkTopic, checkWhole } from "./checks.js";
import { type Cluster, clusterOf } from "./cluster.js";
import { checkDedupId, encodeJob } from "./codec.js";
import { counts } from "./counts.js";
import type { Answer, Request } from "./endpoint.js";
import { asValue, BulkError, mayHaveHappened, NaradError } from "./errors.js";
import { checkExisting, SETTINGS, settingFields, type TopicLine } from "./existing.js";
import { listJobs } from "./jobs.js";
import {
  checkKey,
  decodeKeys,
  decodePurged,
  type KeysLine,
  keyBody,
  mayHavePurged,
  PURGE_WAIT_MS,
  type PurgedLine,
  URL_KEY_MAX_CHARS,
} from "./keys.js";
import { type NewJob, Outbox } from "./outbox.js";
import { redrive, redriveJob } from "./redrive.js";
import { replay } from "./replay.js";
import { decodeSchedule, encodeSchedule, type ScheduleLine } from "./schedules.js";
import type { Source } from "./source.js";
import type {
  Abortable,
  Added,
  AlterOptions,
  BulkJob,
  Counts,
  JobOptions,
  JobsOptions,
  Keys,
  ListedJob,
  QueueOptions,
  Replayed,
  ReplayOptions,
  Schedule,
  ScheduleOptions,
  TopicSettings,
} from "./types.js";

const JOB_OPTIONS = ["key", "headers", "delayMs", "at", "dedupId"];
const ADD_OPTIONS = [...JOB_OPTIONS, "signal"];
const BULK_FIELDS = ["data", ...JOB_OPTIONS];

/** Adds jobs to a topic, and looks after it. It needs no closing, and keeps no process alive. */
export class Queue<Data = unknown> {
  readonly name: string;
  readonly #path: string;
  readonly #cluster: Cluster;
  readonly #outbox: Outbox;
  readonly #source: Source;
  readonly #giveUpMs: number;
  readonly #drawsIds: boolean;

  constructor(name: string, options: QueueOptions = {}) {
    checkNames("Queue", options, ["connection", "giveUpMs", "dedupIds"]);

    this.name = checkTopic(name);
    this.#path = `/v1/topics/${name}`;
    this.#cluster = clusterOf(options.connection);
    this.#giveUpMs = checkTimer("giveUpMs", options.giveUpMs ?? 60_000);
    this.#drawsIds = options.dedupIds ?? false;
    if (typeof this.#drawsIds !== "boolean") throw new TypeError("dedupIds must be true or false");

    this.#outbox = new Outbox(this.#cluster, this.#path, this.#giveUpMs);
    this.#source = { cluster: this.#cluster, topicPath: this.#path, giveUpMs: this.#giveUpMs };
  }

  /**
   * Creates the topic. One that exists keeps its settings, and needs no `create` grant. The call
   * fails if its `ordered` or `replaceWaiting` is not as given, and logs other differences.
   */
  async create(settings: TopicSettings = {}): Promise<void> {
    checkNames("create", settings, SETTINGS);

    const lookup = { method: "GET", path: this.#path, expects: "topic" } as const;
    const found = await this.#call(lookup);
    if (!(found instanceof NaradError)) return checkExisting(found.lines[0] as TopicLine, settings);
    if (found.code !== "unknownTopic") throw found;

    const body = JSON.stringify({ name: this.name, ...settingFields(settings) });
    const made = await this.#call({ method: "POST", path: "/v1/topics", expects: "created", body });
    if (!(made instanceof NaradError)) return;
    if (made.code !== "topicExists") throw made;

    // Another program was quicker, and may have asked for something else.
    const other = await this.#cluster.call(lookup, this.#giveUpMs);
    checkExisting(other.lines[0] as TopicLine, settings);
  }

  /** Resolves when the job is on disk. Concurrent calls share a request. */
  async add(data: Data, options: JobOptions & Abortable = {}, ...more: []): Promise<Added> {
    if (more.length > 0) throw new TypeError("write add(data, options), since jobs have no name");
    checkNames("add(data, options)", options, ADD_OPTIONS);
    options.signal?.throwIfAborted();

    const [result] = await this.#outbox.add([this.#encode(data, options)], options.signal);
    if (result instanceof NaradError) throw result.code === "aborted" ? result.cause : result;

    return result as Added;
  }

  /** Resolves when all jobs are on disk. Otherwise a `BulkError` tells which are. */
  async addBulk(jobs: readonly BulkJob<Data>[], options: Abortable = {}): Promise<Added[]> {
    checkNames("addBulk", options, ["signal"]);
    options.signal?.throwIfAborted();
    if (!Array.isArray(jobs)) throw new TypeError("addBulk takes a list, as in [{ data }]");
    if (jobs.length === 0) return [];

    const lines = Array.from(jobs, (job: BulkJob<Data>) => {
      checkNames("a job of addBulk", job, BULK_FIELDS);
      return this.#encode(job.data, job);
    });
    const results = await this.#outbox.add(lines, options.signal);

    const first = results.find((result) => result instanceof NaradError);
    if (first) throw new BulkError(results, first);
    return results as Added[];
  }

  /**
   * Ends the unfinished job with this dedup id and key, in a topic with `dedupUntilDone`. Resolves
   * to its state, or to undefined if there is none. A running job stops only with `stopLostJobs`.
   */
  async cancel(
    dedupId: string,
    options: Pick<JobOptions, "key"> = {},
  ): Promise<"waiting" | "running" | undefined> {
    checkNames("cancel", options, ["key"]);
    const query = `dedup_id=${escaped(checkDedupId(dedupId))}&key=${escaped(options.key ?? "")}`;
    const path = `${this.#path}/cancel?${query}`;

    // A repeat after a lost answer could end a later job with the same id.
    const request = { method: "POST", path, expects: "cancelled" } as const;
    const answer = await this.#cluster
      .call(request, this.#giveUpMs, mayHaveHappened)
      .catch(asValue);

    if (!(answer instanceof NaradError)) return (answer.lines[0] as { outcome: "waiting" }).outcome;
    if (answer.code === "unknownJob") return undefined;
    throw answer;
  }

  /**
   * Reads a partition's records without leasing them, also finished ones. It throws a `GapError` at
   * deleted offsets and damaged records.
   */
  replay(partition: number, options: ReplayOptions = {}): AsyncIterableIterator<Replayed<Data>> {
    return replay(this.#source, partition, options);
  }

  /** The unfinished jobs by state. It fails with `unavailable` if a partition is not counted. */
  counts(options: Abortable = {}): Promise<Counts> {
    return counts(this.#source, options);
  }

  /**
   * Lists the unfinished jobs without leasing them. Failed jobs are those of the dead-letter topic.
   * If any are missing, it throws after it has given all the others.
   */
  jobs(options: JobsOptions = {}): AsyncIterableIterator<ListedJob<Data>> {
    return listJobs(this.#source, options);
  }

  /**
   * Sends the jobs of this dead-letter topic back to where they came from, and resolves to their
   * number. It throws a `RedriveError` if any have stayed.
   */
  redrive(options: Abortable = {}): Promise<number> {
    return redrive(this.#source, options);
  }

  /** Sends one job of this dead-letter topic back, and resolves to the topic that has it now. */
  async redriveJob(
    job: Pick<Replayed, "topic" | "partition" | "offset">,
    options: Abortable = {},
  ): Promise<string> {
    // The place of another topic's job would name some other job here.
    if (job?.topic !== this.name) throw new TypeError(`redriveJob takes a job of ${this.name}`);
    return redriveJob(this.#source, job, options);
  }

  /** Stops deliveries. It fails with `unavailable` if an owner has not heard of that yet. */
  pause(options: Abortable = {}): Promise<void> {
    return setPaused(this.#source, true, options);
  }

  /** Ends a pause. It fails as `pause` does. */
  resume(options: Abortable = {}): Promise<void> {
    return setPaused(this.#source, false, options);
  }

  /** Changes these settings, and leaves the others. A change that is refused changes nothing. */
  alter(
    settings: Omit<TopicSettings, "ordered" | "replaceWaiting">,
    options: AlterOptions = {},
  ): Promise<void> {
    return alter(this.#source, settings, options);
  }

  /**
   * The keys with the most unfinished jobs, in a fair, ordered or replacing topic. A key has a row
   * for each of its partitions. `max` is 20 by default, and 100 at most.
   */
  async keys(options: { max?: number | undefined } = {}): Promise<Keys> {
    checkNames("keys", options, ["max"]);
    const path = `${this.#path}/keys?max=${checkWhole("max", options.max ?? 20, 1, 100)}`;

    const answer = await this.#call({ method: "GET", path, expects: "keys" });
    if (answer instanceof NaradError) throw answer;

    return decodeKeys(answer.lines[0] as KeysLine);
  }

  /**
   * Ends this key's jobs in every state, and resolves to their number. `dryRun` only counts them.
   * It fails with `unavailable` if a node has not done its part; the others have done theirs.
   */
  async purgeKey(
    key: string | Uint8Array,
    options: { dryRun?: boolean | undefined } = {},
  ): Promise<number> {
    checkNames("purgeKey", options, ["dryRun"]);
    const { dryRun = false } = options;
    if (typeof dryRun !== "boolean") throw new TypeError("dryRun must be true or false");
    const inUrl = escaped(checkKey(key));
    const isLong = inUrl.length > URL_KEY_MAX_CHARS;
    const path = `${this.#path}/purge-key?${isLong ? "" : `key=${inUrl}&`}dry_run=${dryRun}`;

    // A repeat would also end the jobs that the key has got since.
    const isFinal = dryRun ? undefined : mayHavePurged;
    const request = { method: "POST", path, expects: "purged", waitMs: PURGE_WAIT_MS } as const;
    const withKey = isLong ? { ...request, body: keyBody(key) } : request;
    const answer = await this.#cluster.call(withKey, this.#giveUpMs, isFinal);

    return decodePurged(answer.lines[0] as PurgedLine);
  }

  /**
   * Creates or replaces a schedule, which adds a job at each of its times. A program can call this
   * at every start: a pause stays, and so does the next run.
   */
  async setSchedule(name: string, options: ScheduleOptions<Data>): Promise<Schedule<Data>> {
    return this.#changeSchedule("PUT", name, "", encodeSchedule(options));
  }

  /** Resolves to the schedule as it was, or to undefined if there is none. Its jobs stay. */
  async deleteSchedule(name: string): Promise<Schedule<Data> | undefined> {
    return this.#changeSchedule("DELETE", name, "").catch((error) => {
      if (error instanceof NaradError && error.code === "unknownSchedule") return undefined;
      throw error;
    });
  }

  /** With `false` it resumes the schedule, which catches nothing up. */
  async pauseSchedule(name: string, paused = true): Promise<Schedule<Data>> {
    if (typeof paused !== "boolean") throw new TypeError("paused must be true or false");
    return this.#changeSchedule(paused ? "POST" : "DELETE", name, "/pause");
  }

  /** The topic's schedules with their next and last runs, by name. */
  async listSchedules(): Promise<Schedule<Data>[]> {
    const path = `${this.#path}/schedules`;
    const answer = await this.#call({ method: "GET", path, expects: "schedules" });
    if (answer instanceof NaradError) throw answer;

    return (answer.lines[0] as { schedules: ScheduleLine[] }).schedules.map(decodeSchedule<Data>);
  }

  async #changeSchedule(
    method: Request["method"],
    name: string,
    action: string,
    body = "",
  ): Promise<Schedule<Data>> {
    const path = `${this.#path}/schedules/${checkName("schedule", name)}${action}`;
    const answer = await this.#call({ method, path, expects: "schedule", body });
    if (answer instanceof NaradError) throw answer;

    return decodeSchedule(answer.lines[0] as ScheduleLine);
  }

  #call(request: Request): Promise<Answer | NaradError> {
    return this.#cluster.call(request, this.#giveUpMs).catch(asValue);
  }

  #encode(data: Data, options: JobOptions): NewJob {
    const id = options.dedupId ?? (this.#drawsIds ? randomUUID() : undefined);
    const text = encodeJob(data, options, id);

    // The caller may reuse its bytes.
    const key = typeof options.key === "object" ? Buffer.from(options.key) : options.key;
    const mayRedraw = this.#drawsIds && id !== options.dedupId && key === undefined;
    return { text, key, id, mayRedraw };
  }
}

function escaped(value: string | Uint8Array): string {
  // Half a surrogate pair would be sent as U+FFFD, and so name another key or id.
  if (typeof value === "string" && Buffer.from(value).toString() !== value) {
    throw new TypeError("a key or dedupId must be well-formed text, without half a surrogate pair");
  }

  return Buffer.from(value).toString("hex").replace(/../g, "%$&");
}
