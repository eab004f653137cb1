// Sends calls to a cluster, and takes them away from a node that has become a suspect.
//
// What was never sent goes elsewhere at once. What was sent is repeated only if its caller says
// that this is harmless, so a false alarm stores nothing twice.

import { setTimeout as sleep } from "node:timers/promises";
import { Contacts } from "./contacts.js";
import type { Answer, Endpoint, Request } from "./endpoint.js";
import {
  asValue,
  isTransient,
  mayHaveHappened,
  type NaradError,
  UnconfirmedError,
  UnknownOutcomeError,
  UnsentError,
} from "./errors.js";
import type { Exchange } from "./exchange.js";
import { Owners } from "./owners.js";
import { PROBE_AFTER_MS } from "./probes.js";
import { LIST_MEMBERS, Roster } from "./roster.js";
import { readSettings, type Settings } from "./settings.js";
import { causeIn } from "./suspects.js";
import type { ConnectionOptions } from "./types.js";

/** How long an abandoned poll stays open. A node that wakes up later may count a delivery. */
const ABANDONED_MS = 120_000;
/** What an attempt gets even when the time is nearly over. */
const LAST_ATTEMPT_MS = 500;
/** Below the 5 s for which a restarted node keeps its leases. */
const PAUSE_MAX_MS = 1_000;

/** Programs make a queue for each request, so equal settings share connections. */
const clusters = new Map<string, Cluster>();
/** Beyond so many, the oldest is no longer shared. */
const CLUSTERS_MAX = 256;
/** The same for the owners of a cluster's topics. */
const TOPICS_MAX = 4_096;

/** Kept by a caller between attempts, so that its retry tries another node. */
export interface Trail {
  failedAt?: Endpoint | undefined;
}

export interface Plan {
  /** What becomes of the sent request if its node turns suspect and there is a stand-in. */
  atSuspect: "wait" | "fail" | "repeat";
  /** Called at that moment. */
  onSuspect?: () => void;
  /** Keeps a request open after it was made to fail, and takes its answer. */
  onLateAnswer?: (answer: Answer) => void;
  /** Where to send it, in place of the preferred node. */
  to?: Endpoint | undefined;
  trail?: Trail | undefined;
  /** Another node has refused the login, so this one's word is final. */
  isSecondOpinion?: boolean;
}

interface Attempt {
  endpoint: Endpoint;
  plan: Plan;
  exchange: Exchange | undefined;
  /** Ends the caller's wait, but not the request. */
  abandon: ((error: Error) => void) | undefined;
  isLeft: boolean;
}

/** The pause after so many failures in a row. It varies, so that clients do not return together. */
export function pauseMs(failures: number): number {
  return Math.min(5 * 2 ** failures, PAUSE_MAX_MS) * (0.5 + Math.random() / 2);
}

export function clusterOf(options: ConnectionOptions = {}): Cluster {
  const settings = readSettings(options);
  const key = JSON.stringify(settings);
  const cluster = clusters.get(key) ?? new Cluster(settings);

  clusters.set(key, cluster);
  if (clusters.size > CLUSTERS_MAX) clusters.delete(clusters.keys().next().value as string);
  return cluster;
}

export class Cluster {
  readonly roster: Roster;
  readonly contacts: Contacts;
  /** Whether jobs go straight to the owners. A URL may be a proxy, which must not be bypassed. */
  readonly callsOwners: boolean;
  readonly callMs: number;
  /** The logs of the running workers. */
  readonly logs = new Set<(message: string) => void>();
  readonly #owners = new Map<string, Owners>();
  readonly #open = new Set<Attempt>();

  constructor(settings: Settings) {
    this.roster = new Roster(settings, () => this.#leaveSuspects());
    this.contacts = new Contacts(this.roster);
    this.callsOwners = settings.addresses.every((address) => address.isNode);
    this.callMs = settings.callMs;
  }

  ownersOf(topicPath: string): Owners {
    const all = this.#owners;
    const owners = all.get(topicPath) ?? new Owners(this, topicPath);

    all.set(topicPath, owners);
    if (all.size > TOPICS_MAX) all.delete(all.keys().next().value as string);
    return owners;
  }

  /** Makes one attempt, and a second if the plan says so. It fails only with a `NaradError`. */
  async send(request: Request, plan: Plan): Promise<Answer> {
    const { roster } = this;
    const { trail } = plan;
    const search = roster.prepare();
    if (search) await search;

    const chosen = plan.to ?? (trail?.failedAt && (await roster.detour(trail.failedAt)));
    if (!chosen && plan.atSuspect === "wait" && roster.isPreferredSilent) {
      await this.#waitForAnyNode(request, trail);
    }

    const endpoint = chosen ?? roster.preferred;
    const attempt: Attempt = {
      endpoint,
      plan,
      exchange: undefined,
      abandon: undefined,
      isLeft: false,
    };

    const lateMs = (request.waitMs ?? 0) + PROBE_AFTER_MS;
    const timer = setInterval(() => roster.doubt(endpoint), lateMs).unref();
    this.#open.add(attempt);

    try {
      const answer = await this.#begin(attempt, request);
      this.#noteAnswer(request, plan, answer);
      return answer;
    } catch (error) {
      // It is not awaited, so that this attempt ends first.
      if (error instanceof UnconfirmedError && !plan.isSecondOpinion) {
        return this.#askAnother(request, attempt, error);
      }

      const isTrouble = isTransient(asValue(error));
      if (trail) trail.failedAt = isTrouble ? endpoint : undefined;

      const hasFailedDial = error instanceof UnsentError && !attempt.isLeft;
      if (hasFailedDial) roster.judge(endpoint, "unreachable");
      else if (isTrouble) roster.doubt(endpoint);

      const mayGoOn = isTrouble && (attempt.isLeft || (hasFailedDial && roster.hasChoice));
      if (!mayGoOn || plan.atSuspect !== "repeat") throw error;
    } finally {
      clearInterval(timer);
      this.#open.delete(attempt);
    }
    return await this.send(request, { atSuspect: "fail", trail });
  }

  /** Retries for `giveUpMs`, but not after an error that `isFinal`. */
  async call(
    request: Request,
    giveUpMs: number,
    isFinal?: (error: NaradError) => boolean,
  ): Promise<Answer> {
    const endMs = performance.now() + giveUpMs;
    const plan: Plan = { atSuspect: request.method === "GET" ? "repeat" : "wait", trail: {} };

    for (let failures = 0; ; failures++) {
      const limitMs = Math.ceil(Math.max(endMs - performance.now(), LAST_ATTEMPT_MS));
      const answer = await this.send({ ...request, limitMs }, plan).catch(asValue);
      if (!(answer instanceof Error)) return answer;

      if (!isTransient(answer)) throw answer;
      if (performance.now() >= endMs || isFinal?.(answer)) {
        const isUnnamed = mayHaveHappened(answer) && !(answer instanceof UnknownOutcomeError);
        throw isUnnamed ? new UnknownOutcomeError(answer.message, { cause: answer }) : answer;
      }
      await sleep(Math.min(pauseMs(failures), endMs - performance.now()));
    }
  }

  /**
   * Sends a harmless call ahead of one that cannot be repeated. Unlike that one, it can leave a
   * paused node for the first that answers. More probes would not do, since a proxy may drop them.
   */
  async #waitForAnyNode({ limitMs = this.callMs }: Request, trail?: Trail): Promise<void> {
    const { preferred } = this.roster;
    const harmless = { ...LIST_MEMBERS, limitMs };
    const answer = await this.send(harmless, { atSuspect: "repeat" }).catch(asValue);

    // A refusal shows a living node too.
    if (!(answer instanceof UnknownOutcomeError || answer instanceof UnsentError)) return;

    if (trail) trail.failedAt = preferred;
    if (answer instanceof UnsentError) throw answer;

    const message = `${preferred.name} does not answer, and no other node is ready`;
    throw new UnsentError("unavailable", message, "check the nodes", { cause: answer });
  }

  async #askAnother(
    request: Request,
    { endpoint, plan }: Attempt,
    refusal: Error,
  ): Promise<Answer> {
    const { roster } = this;
    const to = (await roster.detour(endpoint)) ?? roster.otherThan(endpoint);
    if (!to) throw refusal;

    const answer = await this.send(request, { ...plan, to, isSecondOpinion: true });
    if (roster.preferred === endpoint) roster.preferred = answer.endpoint;
    return answer;
  }

  #begin(attempt: Attempt, request: Request): Promise<Answer> {
    const { onLateAnswer } = attempt.plan;
    const answered = attempt.endpoint.send(request, (exchange) => {
      attempt.exchange = exchange;
    });
    if (!onLateAnswer) return answered;

    return new Promise((resolve, reject) => {
      attempt.abandon = reject;
      answered.then((answer) => (attempt.isLeft ? onLateAnswer(answer) : resolve(answer)), reject);
    });
  }

  #noteAnswer(request: Request, { trail, to }: Plan, { endpoint, headers }: Answer): void {
    const { roster } = this;
    roster.learnFrom(endpoint);

    if (trail?.failedAt) {
      // A node that is cut off from its peers shows that only by failing where another succeeds.
      // A call that waits for an owner proves nothing by that.
      const isOutdone = trail.failedAt === roster.preferred && !request.pool && !to;
      if (isOutdone) roster.preferred = endpoint;
      trail.failedAt = undefined;
    }

    const cause = causeIn(headers["narad-condition"]);
    if (cause) roster.judge(endpoint, cause);
  }

  #leaveSuspects(): void {
    const { suspects } = this.roster;
    for (const attempt of this.#open) {
      // A node with a full disk still answers.
      const cause = suspects.causeOf(attempt.endpoint);
      if (cause && cause !== "disk_full" && !attempt.isLeft) leave(attempt);
    }

    if (this.logs.size === 0) return;
    for (const report of suspects.takeReports()) for (const log of this.logs) log(report);
  }
}

function leave(attempt: Attempt): void {
  const { endpoint, plan, exchange, abandon } = attempt;
  const why = `${endpoint.name} was left for another node`;
  attempt.isLeft = true;

  if (exchange?.isSent && abandon) {
    exchange.unref();
    exchange.allowSilence(ABANDONED_MS);
    abandon(new UnknownOutcomeError(why));
  } else if (!exchange?.isSent || plan.atSuspect !== "wait") {
    exchange?.abort(why);
  }
  plan.onSuspect?.();
}
