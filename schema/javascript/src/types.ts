// What users pass and get. Nothing here names a type of Node.js, so users need no `@types/node`.

/** Each option defaults to its variable: NARAD_SERVER, NARAD_CERTS_DIR, NARAD_USER and so on. */
export interface ConnectionOptions {
  /** URLs of HTTP ports or load balancers. `host:port` names a client port, with HTTP two above. */
  servers?: readonly string[] | undefined;
  /** The directory of `ca.crt`, which turns TLS on. */
  certsDir?: string | undefined;
  /** Logs in with the password, or else with `user.NAME.crt` of `certsDir`. */
  user?: string | undefined;
  password?: string | undefined;
  passwordFile?: string | undefined;
  token?: string | undefined;
  tokenFile?: string | undefined;
  /** `false` sends even secrets in clear text. */
  tls?: boolean | undefined;
  /** How long a node may stay silent beyond a long poll's wait. Default: 10,000. */
  callMs?: number | undefined;
}

export interface QueueOptions {
  /** Queues and workers with equal options share their connections. */
  connection?: ConnectionOptions | undefined;
  /** How long calls are retried through restarts and moves. Default: 60,000. */
  giveUpMs?: number | undefined;
  /** Gives each job without a dedup id a random one, so that retries store nothing twice. */
  dedupIds?: boolean | undefined;
}

/** The settings of a topic, as in Narad's manual. */
export interface TopicSettings {
  partitions?: number | undefined;
  /** Deletes finished jobs, which are otherwise kept. */
  deleteAcked?: boolean | undefined;
  /** The deliveries after which a job moves to `deadLetter`. Default: no limit. */
  maxDeliveries?: number | undefined;
  /** The name of an existing topic. */
  deadLetter?: string | undefined;
  /** As in `1s..10m`. */
  retryBackoff?: string | undefined;
  /** As in `100/s`. */
  maxRate?: string | undefined;
  /** Runs the jobs of a key one after another. */
  ordered?: boolean | undefined;
  /** Lets a job replace the waiting job of its key. The topic is then ordered too. */
  replaceWaiting?: boolean | undefined;
  /** Lets the keys take turns, so that no key's backlog holds up the others. */
  fair?: boolean | undefined;
  /** The most running jobs of one key, up to 1,024. The keys then take turns. */
  keyMaxLeases?: number | undefined;
  /** Keeps a dedup id until its job is done, so that the job can be cancelled. */
  dedupUntilDone?: boolean | undefined;
  dedupWindowMs?: number | undefined;
  visibilityMs?: number | undefined;
  retentionMs?: number | undefined;
  retentionBytes?: number | undefined;
  quotaBytes?: number | undefined;
  maxRecordBytes?: number | undefined;
  maxLeases?: number | undefined;
}

export interface Abortable {
  signal?: AbortSignal | undefined;
}

export interface AlterOptions extends Abortable {
  /** Sets a lower retention even if that deletes unfinished jobs. */
  acceptLoss?: boolean | undefined;
}

export interface JobOptions {
  /** Jobs of one key go to one partition. It cannot be empty. */
  key?: string | Uint8Array | undefined;
  headers?: Readonly<Record<string, string | Uint8Array>> | undefined;
  /** The job is not delivered before this time has passed. */
  delayMs?: number | undefined;
  /** The job is not delivered before this moment. */
  at?: Date | undefined;
  /** A repeat of this id and key is dropped. */
  dedupId?: string | undefined;
}

export interface BulkJob<Data> extends JobOptions {
  data: Data;
}

/** A schedule needs `cron` or `everyMs`. */
export interface ScheduleOptions<Data> extends Pick<JobOptions, "key" | "headers"> {
  /** The data of each job. */
  data: Data;
  /** Five fields, as in `30 2 * * *`. */
  cron?: string | undefined;
  /** The time zone of `cron`, as in `Europe/Berlin`. The default is UTC. */
  zone?: string | undefined;
  /** Runs at the multiples of this time since 1970. It is at least 1,000. */
  everyMs?: number | undefined;
  /** A run that would be later than this is skipped. */
  maxLateMs?: number | undefined;
  /** No run is stored while a job with this id is unfinished. The topic needs `dedupUntilDone`. */
  dedupId?: string | undefined;
}

/** A schedule and its runs. */
export interface Schedule<Data> {
  name: string;
  cron: string | undefined;
  zone: string | undefined;
  everyMs: number | undefined;
  maxLateMs: number | undefined;
  paused: boolean;
  /** As `Job.data`. Undefined for a caller who may not consume the topic. */
  data: Data | undefined;
  /** The next three times; none while it is paused. */
  nextRuns: Date[];
  /** The time of a run that is due, and not stored yet. */
  pendingRun: Date | undefined;
  lastRun: Date | undefined;
  runs: number;
  /** The times that were missed, or whose run was given up. */
  skipped: number;
  /** Why a run was last refused, unless one was stored since. */
  problem: string | undefined;
}

/** The unfinished jobs of one key in one partition. */
export interface KeyJobs {
  /** Text, or bytes that are no UTF-8. Undefined for the jobs without a key. */
  key: string | Uint8Array | undefined;
  partition: number;
  ready: number;
  inFlight: number;
  delayed: number;
  /** The age of its oldest ready job; 0 if none is ready. */
  oldestReadyMs: number;
}

/** A node that has not done its part of a call. */
export interface Unreached {
  node: string;
  reason: string;
}

export interface Keys {
  /** The largest first. */
  keys: KeyJobs[];
  /** The unfinished jobs that are left out, because their owner has not indexed their keys. */
  unindexed: number;
  /** The jobs on these nodes are left out too. */
  unreached: Unreached[];
}

/** A job that is on disk. */
export interface Added {
  /** Undefined while the job is on its way to its owner, as is `offset`. */
  partition: number | undefined;
  offset: number | undefined;
  /** Its dedup id is known to have been stored before. */
  duplicate: boolean;
  /** It was sent again after a lost answer. Without a dedup id it is then likely stored twice. */
  resent: boolean;
}

/** A stored job, as a replay reads it. */
export interface Replayed<Data = unknown> {
  /**
   * What was added. A value that is no JSON comes as a string, or as bytes if it is no text. An
   * integer beyond `Number.MAX_SAFE_INTEGER` comes as a `bigint`. Reading this throws if the data
   * has another number that JavaScript would round; `bytes` still works then.
   */
  readonly data: Data;
  /** The stored value, unparsed. */
  readonly bytes: Uint8Array;
  readonly topic: string;
  readonly partition: number;
  readonly offset: number;
  /** Text, or bytes that are no UTF-8. So are the values of headers. */
  readonly key: string | Uint8Array | undefined;
  readonly headers: Record<string, string | Uint8Array>;
  readonly dedupId: string | undefined;
  /** When the job was added, in ms since 1970. */
  readonly timestampMs: number;
}

export interface ReplayOptions {
  /** The first offset. Default: 0, the oldest record that is kept. */
  from?: number | undefined;
  /** The offset before which to stop. */
  to?: number | undefined;
  /** Leaves out older records. */
  fromTime?: Date | undefined;
  /** Waits for new records. Otherwise the replay ends where the log ended when it began. */
  follow?: boolean | undefined;
  /** Ends the replay, which then throws the signal's reason. */
  signal?: AbortSignal | undefined;
}

/** A topic's unfinished jobs. */
export interface Counts {
  ready: number;
  inFlight: number;
  /** They wait for a retry, or for a time of their own. */
  delayed: number;
  /** Those of `delayed` that wait for a retry. */
  retrying: number;
  /** They are due, but held back, as by a pause or a rate. */
  blocked: number;
  /** They have used up their deliveries, and are not in the dead-letter topic yet. */
  spent: number;
  /** They are on disk, and on their way to their owner. No listing has them yet. */
  undispatched: number;
  paused: boolean;
}

/** In a listing, `ready` includes the blocked and the spent jobs. */
export type JobState = "ready" | "inFlight" | "delayed";

export interface JobsOptions extends Abortable {
  /** Default: all states. */
  state?: JobState | undefined;
}

/** An unfinished job, as a listing shows it. */
export interface ListedJob<Data = unknown> extends Replayed<Data> {
  readonly state: JobState;
  /** Its deliveries from this topic. A dead letter has the earlier ones in `narad.deliveries`. */
  readonly deliveries: number;
  /** Why its last delivery failed, or why it is a dead letter, if that is known. */
  readonly reason: string | undefined;
  /** The stack trace of that failure, if it is known. */
  readonly detail: string | undefined;
}

export interface Job<Data = unknown> extends Replayed<Data> {
  /** The deliveries so far, this one included. */
  readonly deliveries: number;
  /** The job was cancelled, or may run elsewhere. A long handler should return then. */
  readonly leaseLost: boolean;
  /** Aborts at the time limit, and at a forced close. */
  readonly signal: AbortSignal;
}

/** Returning acks the job. Throwing retries it; see also `Retry`, `Postpone` and `Reject`. */
export type Handler<Data> = (job: Job<Data>) => unknown;

/** One topic, a list in order of priority, or weights. `"a,b"` and `"a=3,b=1"` work too. */
export type Topics = string | readonly string[] | Readonly<Record<string, number>>;

export interface WorkerOptions {
  connection?: ConnectionOptions | undefined;
  /** Handlers that run at a time, up to 10,000. Default: 1. */
  concurrency?: number | undefined;
  /** A job that runs longer is retried. Its handler should end when `job.signal` aborts. */
  timeLimitMs?: number | undefined;
  /** Aborts `job.signal` about 2 s after a cancel or a purge has ended the job's lease. */
  stopLostJobs?: boolean | undefined;
  /** How long a lease lasts without an extension. Default: the topic's setting. */
  visibilityMs?: number | undefined;
  /** The most jobs that are fetched beyond the free slots while jobs are short. Default: 256. */
  ahead?: number | undefined;
  /** Closes the worker, in place of SIGINT, SIGTERM and SIGHUP. */
  signal?: AbortSignal | undefined;
  /** Reports failures and outages. `error` is what a handler threw. Default: standard error. */
  log?: ((message: string, error?: unknown) => void) | undefined;
}
