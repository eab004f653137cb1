// Requests to one address, over connections that stay open.

import * as http from "node:http";
import * as net from "node:net";
import * as tls from "node:tls";
import { errorOf, NaradError, UnknownOutcomeError, UnsentError } from "./errors.js";
import { Exchange, type Reply } from "./exchange.js";
import { type Address, type Credentials, loadCredentials, type Settings } from "./settings.js";

/** The name in every node's certificate, whatever its address. */
const NODE_NAME = "node.narad.internal";
/** Below the minute after which load balancers close an idle connection. */
export const IDLE_MS = 30_000;
/** The long polls of a worker's 64 topics, and as many other calls. */
const CONNECTIONS_MAX = 128;
/** Beyond so many open requests, those that name a `pool` leave the common one to the others. */
const CROWD = 32;
/** A longer round trip is more likely a lost packet or a blocked event loop. */
const ROUND_TRIP_MAX_MS = 500;

export interface Request {
  method: "GET" | "POST";
  path: string;
  body?: string;
  /** How long the node may hold a long poll. */
  waitMs?: number;
  /** The caller's own bound on a silence. */
  limitMs?: number;
  /** Requests that may wait for the same thing. They cannot use up the connections of others. */
  pool?: string | undefined;
}

export interface Answer {
  endpoint: Endpoint;
  headers: http.IncomingHttpHeaders;
  /** The JSON value of each line. */
  lines: unknown[];
}

type OnOpen = (exchange: Exchange) => void;

export class Endpoint {
  readonly address: Address;
  /** The node behind the address, once that is known. */
  id: string | undefined;
  /** When it last showed life. */
  heardMs = -Infinity;
  /** It was given, or has answered. Other addresses may just be out of this client's reach. */
  isExpected: boolean;
  /** Its probes tell only that it runs, as those of older nodes do. */
  hidesCondition = false;
  readonly #settings: Settings;
  readonly #agent = new http.Agent({
    keepAlive: true,
    timeout: IDLE_MS,
    maxSockets: CONNECTIONS_MAX,
  });
  #credentials: Credentials | undefined;
  #hasReachedNode = false;
  #openRequests = 0;
  #quickestDialMs: number | undefined;

  readonly #onLife = (): void => {
    this.heardMs = performance.now();
    this.isExpected = true;
  };

  constructor(address: Address, settings: Settings, isGiven: boolean) {
    this.address = address;
    this.isExpected = isGiven;
    this.#settings = settings;
    Object.assign(this.#agent, { createConnection: () => this.#timeDial(this.#connect()) });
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
    if (!this.#credentials || this.#openRequests === 0) {
      this.#credentials = loadCredentials(this.#settings);
    }

    const exchange = this.#open({ method: "GET", path: "/healthz", pool: "(probes)" }, undefined);
    exchange.unref();
    return exchange;
  }

  /** Makes one attempt. It fails only with a `NaradError`. */
  async send(request: Request, onOpen?: OnOpen): Promise<Answer> {
    this.#credentials ??= loadCredentials(this.#settings);
    const { authorization } = this.#credentials;

    try {
      return await this.#exchange(request, authorization, onOpen);
    } catch (error) {
      // A secret or a certificate may have been rotated.
      this.#credentials = loadCredentials(this.#settings);
      const isLoginOver = /^(wrongSecret|loginEnded)$/.test((error as NaradError).code);
      if (!isLoginOver || authorization === this.#credentials.authorization) throw error;

      return await this.#exchange(request, this.#credentials.authorization, onOpen);
    }
  }

  #connect(): net.Socket {
    const { url, isNode } = this.address;
    const host = url.hostname.replace(/^\[|\]$/g, "");
    if (url.protocol === "http:") return net.connect(Number(url.port || 80), host).setNoDelay();

    // A load balancer may have a public certificate, for its own name.
    const own = this.#credentials?.authorities;
    const socket = tls.connect({
      host,
      port: Number(url.port || 443),
      ...(net.isIP(host) ? {} : { servername: host }),
      ...(own ? { ca: isNode ? own : [own, ...tls.rootCertificates] } : {}),
      ...this.#credentials?.identity,
      checkServerIdentity: (_, certificate) =>
        tls.checkServerIdentity(NODE_NAME, certificate) &&
        tls.checkServerIdentity(host, certificate),
    });
    return socket.setNoDelay();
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

  #open(request: Request, authorization: string | undefined): Exchange {
    const { url } = this.address;
    const { method, body, waitMs = 0 } = request;
    const headers = authorization ? { host: url.host, authorization } : { host: url.host };
    const path = url.pathname.replace(/\/$/, "") + request.path;
    const callMs = Math.min(this.#settings.callMs, request.limitMs ?? Infinity);

    // The agent keeps a pool for each `host`, which has no say in where it connects.
    const host = this.#openRequests < CROWD ? undefined : request.pool;
    const options = { agent: this.#agent, host, method, path, headers };
    return new Exchange(options, { body, callMs, waitMs, onLife: this.#onLife });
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

  #parse(request: Request, { status, headers, text }: Reply): Answer {
    const lines = parseLines(text);
    const isJson = /^application\/(json|x-ndjson)/.test(headers["content-type"] ?? "");
    if (status < 300 && isJson && lines) {
      this.#hasReachedNode = true;
      return { endpoint: this, headers, lines };
    }

    const { origin } = this.address.url;
    const problem = (lines?.[0] as { error?: NaradError } | undefined)?.error;
    if (problem?.code === "unknownPath") {
      const message = `${origin} is too old for ${request.path.split("?")[0]}`;
      throw new NaradError("tooOld", message, "upgrade the node, or check the path of its URL");
    }
    if (typeof problem?.code === "string") throw errorOf(problem);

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

function parseLines(text: string): unknown[] | undefined {
  try {
    return JSON.parse(`[${text.trimEnd().replaceAll("\n", ",")}]`);
  } catch {
    return undefined;
  }
}
