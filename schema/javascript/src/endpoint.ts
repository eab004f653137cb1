// Requests to one address, over connections that stay open.

import http from "node:http";
import https from "node:https";
import net from "node:net";
import tls from "node:tls";
import { errorOf, NaradError, UnknownOutcomeError, UnsentError } from "./errors.js";
import { Exchange, type Reply } from "./exchange.js";
import { lookupFrom } from "./names.js";
import { type Expected, isFromOldNode, isSuccess, parseLines, problemIn } from "./responses.js";
import { type Address, type Credentials, loadCredentials, type Settings } from "./settings.js";

/** The name in every node's certificate, whatever its address. */
const NODE_NAME = "node.narad.internal";
/** Below the minute after which load balancers close an idle connection. */
export const IDLE_MS = 30_000;
/** For each pool: twice a worker's 64 topics, and far below a process's limit of open files. */
const CONNECTIONS_MAX = 128;
/** Beyond so many open requests, those that name a `pool` leave the common one to the others. */
const CROWD = 32;
/** A poll that may wait longer is idle, and carries no acks. */
const BUSY_WAIT_MS = 1;
/** A longer round trip is more likely a lost packet or a blocked event loop. */
const ROUND_TRIP_MAX_MS = 500;
/** For one attempt. A playbook may set the same password once for each of its hosts. */
const LOGINS_MAX = 16;

export interface Request {
  method: "GET" | "POST" | "PUT" | "PATCH" | "DELETE";
  path: string;
  expects: Expected;
  body?: string;
  /** How long the node may hold a long poll. */
  waitMs?: number;
  /** The caller's own bound on a silence. */
  limitMs?: number;
  /** When the callers of a produce give up. The node is told, so that it can refuse in time. */
  giveUpAtMs?: number;
  /** Requests that may wait for the same thing. They cannot use up the connections of others. */
  pool?: string | undefined;
  /** Closes the request's connection. */
  signal?: AbortSignal | undefined;
}

export interface Answer {
  endpoint: Endpoint;
  headers: http.IncomingHttpHeaders;
  /** The JSON value of each line. */
  lines: unknown[];
}

export type OnOpen = (exchange: Exchange) => void;

export class Endpoint {
  readonly address: Address;
  /** The node behind the address, once that is known. */
  id: string | undefined;
  /** When it last showed life. */
  heardMs = -Infinity;
  /** It was given, or has answered. Other addresses may just be out of this client's reach. */
  isExpected: boolean;
  /** Its probes tell only that it runs, as when a proxy answers them. */
  hidesCondition = false;
  readonly #settings: Settings;
  readonly #host: string;
  readonly #port: number;
  readonly #agent: http.Agent;
  #credentials: Credentials | undefined;
  #hasReachedNode = false;
  #openRequests = 0;
  /** How often requests have timed out. Those that were open together count once. */
  #timeouts = 0;
  #quickestDialMs: number | undefined;

  readonly #onLife = (): void => {
    this.heardMs = performance.now();
    this.isExpected = true;
  };

  readonly #checkName = (_: string, certificate: tls.PeerCertificate): Error | undefined =>
    tls.checkServerIdentity(NODE_NAME, certificate) &&
    tls.checkServerIdentity(this.#host, certificate);

  constructor(address: Address, settings: Settings, isGiven: boolean) {
    this.address = address;
    this.isExpected = isGiven;
    this.#settings = settings;

    const { protocol, hostname, port } = address.url;
    const isSecure = protocol === "https:";
    this.#host = hostname.replace(/^\[|\]$/g, "");
    this.#port = Number(port || (isSecure ? 443 : 80));

    const { Agent } = isSecure ? https : http;
    const agent = new Agent({ keepAlive: true, timeout: IDLE_MS, maxSockets: CONNECTIONS_MAX });
    this.#agent = Object.assign(agent, {
      createConnection: () => this.#timeDial(this.#connect().setNoDelay()),
      // An agent keeps a pool for each name.
      getName: (options?: { pool?: string }) => options?.pool ?? "(common)",
    });
  }

  get name(): string {
    return this.id ?? this.address.url.host;
  }

  get roundTripMs(): number {
    return this.#quickestDialMs ?? 0;
  }

  /** Sends a probe, which waits for no free connection, carries no secret and keeps no process. */
  askHealth(): Exchange {
    // Without a call that fails here, nothing else would notice a rotated certificate.
    if (!this.#credentials) this.#loadCredentials();
    else if (this.#openRequests === 0) this.#refreshCredentials();

    const exchange = this.#open({ method: "GET", path: "/healthz", pool: "(probes)" }, undefined);
    exchange.unref();
    return exchange;
  }

  /** Makes one attempt. It fails only with a `NaradError`. */
  async send(request: Request, onOpen?: OnOpen): Promise<Answer> {
    for (let logins = 1; ; logins++) {
      const { authorization } = this.#credentials ?? this.#loadCredentials();

      try {
        return await this.#exchange(request, authorization, onOpen);
      } catch (error) {
        const mayPass = this.#renewLogin(error as NaradError, authorization);
        if (!mayPass || logins === LOGINS_MAX) throw error;
      }
    }
  }

  /** Rereads the credentials, which may have been rotated. Says whether a new login may pass. */
  #renewLogin({ code }: NaradError, refused: Credentials["authorization"]): boolean {
    const isAboutLogin = code === "wrongSecret" || code === "loginEnded" || code === "refused";
    if (isAboutLogin) this.#loadCredentials();
    else this.#refreshCredentials();

    // Setting a password ends its logins even if it is the same as before.
    if (code === "loginEnded") return true;
    return code === "wrongSecret" && this.#credentials?.authorization !== refused;
  }

  #loadCredentials(): Credentials {
    this.#credentials = loadCredentials(this.#settings, this.address);
    return this.#credentials;
  }

  #refreshCredentials(): void {
    try {
      this.#loadCredentials();
    } catch {
      // A rotation may be half done. The former credentials serve until they are refused.
    }
  }

  #connect(): net.Socket {
    const host = this.#host;
    const target = { host, port: this.#port, lookup: lookupFrom(this.#timeouts) };
    if (this.address.url.protocol === "http:") return net.connect(target);

    return tls.connect({
      ...target,
      ...(net.isIP(host) ? {} : { servername: host }),
      ...this.#credentials?.tlsOptions,
      checkServerIdentity: this.#checkName,
    });
  }

  /**
   * Behind a balancer or a name with several addresses, a new connection may reach a healthy node,
   * whereas each idle one could cost another timeout.
   */
  #dialAnew(timeoutsBefore: number): void {
    if (this.#timeouts !== timeoutsBefore) return;

    this.#timeouts += 1;
    for (const socket of Object.values(this.#agent.freeSockets).flat()) socket?.destroy();
  }

  #timeDial(socket: net.Socket): net.Socket {
    const beganMs = performance.now();

    // Only the handshake shows life, since a paused node's kernel accepts connections too.
    socket.once("secureConnect", this.#onLife);
    return socket.once("connect", () => {
      const dialMs = performance.now() - beganMs;
      this.#quickestDialMs = Math.min(this.#quickestDialMs ?? ROUND_TRIP_MAX_MS, dialMs);
    });
  }

  #open(request: Omit<Request, "expects">, authorization: string | undefined): Exchange {
    const { url } = this.address;
    const { method, body, waitMs = 0 } = request;
    const path = url.pathname.replace(/\/$/, "") + request.path;
    const callMs = Math.min(this.#settings.callMs, request.limitMs ?? Infinity);

    const headers: http.OutgoingHttpHeaders = { host: url.host };
    if (authorization) headers.authorization = authorization;
    if (request.giveUpAtMs !== undefined) {
      const leftMs = Math.min(callMs, request.giveUpAtMs - performance.now());
      headers["narad-timeout-ms"] = Math.max(Math.floor(leftMs), 1);
    }

    const ownPool = waitMs > BUSY_WAIT_MS ? "(polls)" : request.pool;
    const pool = this.#openRequests < CROWD ? undefined : ownPool;

    // A library or the runtime may replace the agent, so the request itself says where and how.
    const options = {
      protocol: url.protocol,
      host: this.#host,
      port: this.#port,
      method,
      path,
      headers,
      agent: this.#agent,
      pool,
      signal: request.signal,
    };
    const tlsOptions = this.#credentials?.tlsOptions;
    if (tlsOptions) Object.assign(options, tlsOptions, { checkServerIdentity: this.#checkName });

    const onTimeout = this.#dialAnew.bind(this, this.#timeouts);
    try {
      return new Exchange(options, { body, callMs, waitMs, onLife: this.#onLife, onTimeout });
    } catch (cause) {
      const message = `${url.origin}: ${(cause as Error).message}`;
      const hint = "exempt this address from the library that replaces HTTP agents";
      throw new NaradError("refused", message, hint, { cause });
    }
  }

  #exchange(request: Request, authorization: string | undefined, onOpen?: OnOpen): Promise<Answer> {
    const exchange = this.#open(request, authorization);
    this.#openRequests += 1;
    onOpen?.(exchange);

    return exchange.reply.then(
      (reply) => {
        this.#openRequests -= 1;
        return this.#parse(request, reply);
      },
      (error) => {
        this.#openRequests -= 1;
        throw this.#explain(error, exchange.isSent);
      },
    );
  }

  #parse(request: Request, reply: Reply): Answer {
    const { status, headers, text } = reply;
    const lines = parseLines(text);
    if (lines && isSuccess(request.expects, reply, lines)) {
      this.#hasReachedNode = true;
      if (!isFromOldNode(request.expects, lines)) return { endpoint: this, headers, lines };

      const message = `${this.name} is too old, since this package needs 0.21.0 or later`;
      throw new NaradError("tooOld", message, "upgrade all nodes");
    }

    const { origin } = this.address.url;
    const problem = problemIn(lines?.[0]);
    if (problem?.code === "unknownPath") {
      const message = `${origin} is too old for ${request.path.split("?")[0]}`;
      throw new NaradError("tooOld", message, "upgrade the node, or check the path of its URL");
    }
    if (problem) throw errorOf(problem, headers["retry-after"]);

    // A proxy's answer does not tell whether a node has seen the request.
    const message = `${origin} answers with status ${status}, and not as a node does`;
    if (status >= 500 || status === 408) throw new UnknownOutcomeError(message);

    // Where a node has answered before, this is a proxy without a backend, and will pass.
    const isOutage = this.#hasReachedNode || status === 429;
    const code = status === 413 ? "tooLarge" : isOutage ? "unavailable" : "refused";
    throw new NaradError(code, message, "check the address, and the proxy's settings");
  }

  #explain(cause: NodeJS.ErrnoException, isSent: boolean): NaradError {
    const { url, isNode } = this.address;
    const why = `${cause.code ?? ""} ${cause.message}`;
    const message = `${url.origin}: ${cause.message.trim() || cause.code}`;

    if (/^HPE_|wrong version/.test(why)) {
      const hint = "name the node's HTTP port as a URL, with https only if the node has TLS";
      return new NaradError("refused", message, hint, { cause });
    }
    if (/CERT|SIGNATURE|ISSUER|UNKNOWN_CA|DECRYPT_ERROR|^ERR_OSSL/.test(why)) {
      const hint = "set NARAD_CERTS_DIR to this cluster's files, and check that they are valid";
      return new NaradError("refused", message, hint, { cause });
    }
    if (isSent) return new UnknownOutcomeError(message, { cause });

    const hint = isNode
      ? "check that the node runs, with http two ports above listen; or name that port as a URL"
      : "check that the node runs, and its setting http";
    return new UnsentError("unavailable", message, hint, { cause });
  }
}
