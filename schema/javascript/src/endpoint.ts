// Requests to one address, over connections that stay open.

import * as http from "node:http";
import * as net from "node:net";
import * as tls from "node:tls";
import { errorOf, NaradError, UnknownOutcomeError } from "./errors.js";
import { type Address, type Credentials, loadCredentials, type Settings } from "./settings.js";

/** The name in every node's certificate, whatever its address. */
const NODE_NAME = "node.narad.internal";
/** A machine that is gone refuses nothing. This allows for one lost packet and a handshake. */
const CONNECT_MS = 3_000;
/** Below the minute after which load balancers close an idle connection. */
const IDLE_MS = 30_000;
/** The long polls of a worker's 64 topics, and as many other calls. */
const CONNECTIONS_MAX = 128;
/** Several times the largest answer of a node. */
const ANSWER_MAX_BYTES = 64 << 20;

export interface Request {
  method: "GET" | "POST";
  path: string;
  body?: string;
  /** How long the node may hold a long poll. */
  waitMs?: number;
  /** The caller's own bound on a silence. */
  limitMs?: number;
}

export interface Answer {
  headers: http.IncomingHttpHeaders;
  /** The JSON value of each line. */
  lines: unknown[];
}

export class Endpoint {
  readonly address: Address;
  readonly #settings: Settings;
  readonly #agent = new http.Agent({
    keepAlive: true,
    timeout: IDLE_MS,
    maxSockets: CONNECTIONS_MAX,
  });
  #credentials: Credentials | undefined;
  #hasReachedNode = false;

  constructor(address: Address, settings: Settings) {
    this.address = address;
    this.#settings = settings;
    Object.assign(this.#agent, { createConnection: () => this.#connect() });
  }

  /** Makes one attempt. It fails only with a `NaradError`. */
  async send(request: Request): Promise<Answer> {
    this.#credentials ??= loadCredentials(this.#settings);
    const { authorization } = this.#credentials;

    try {
      return await this.#exchange(request, authorization);
    } catch (error) {
      // A secret or a certificate may have been rotated.
      this.#credentials = loadCredentials(this.#settings);
      const isLoginOver = /^(wrongSecret|loginEnded)$/.test((error as NaradError).code);
      if (!isLoginOver || authorization === this.#credentials.authorization) throw error;

      return await this.#exchange(request, this.#credentials.authorization);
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

  #exchange(request: Request, authorization: string | undefined): Promise<Answer> {
    const { url } = this.address;
    const headers = { host: url.host, ...(authorization ? { authorization } : {}) };
    const path = url.pathname.replace(/\/$/, "") + request.path;
    const callMs = Math.min(this.#settings.callMs, request.limitMs ?? Infinity);
    let isSent = false;

    const exchanged = new Promise<[http.IncomingMessage, string]>((resolve, reject) => {
      const outgoing = http.request({ agent: this.#agent, method: request.method, path, headers });
      const silence = new Silence((error) => outgoing.destroy(error));
      const connected = (): void => {
        isSent = true;
        silence.allow(callMs + (request.waitMs ?? 0));
      };

      outgoing.on("socket", (socket) => {
        if (!socket.connecting) return connected();

        silence.allow(Math.min(CONNECT_MS, callMs));
        socket.once(socket instanceof tls.TLSSocket ? "secureConnect" : "connect", connected);
      });
      outgoing.on("response", (incoming) => readBody(incoming, silence).then(resolve, reject));
      outgoing.on("error", reject);
      outgoing.on("close", () => silence.end());
      outgoing.end(request.body);
    });

    return exchanged.then(
      ([incoming, text]) => this.#parse(request, incoming, text),
      (error) => Promise.reject(this.#explain(error, isSent)),
    );
  }

  #parse(request: Request, incoming: http.IncomingMessage, text: string): Answer {
    const status = incoming.statusCode ?? 0;
    const lines = parseLines(text);
    const isJson = /^application\/(json|x-ndjson)/.test(incoming.headers["content-type"] ?? "");
    if (status < 300 && isJson && lines) {
      this.#hasReachedNode = true;
      return { headers: incoming.headers, lines };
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
    return new NaradError("unavailable", message, hint, { cause });
  }
}

/** A timeout that first reads what has arrived while a handler blocked the event loop. */
class Silence {
  readonly #onTimeout: (error: Error) => void;
  #timer: NodeJS.Timeout | undefined;
  #check: NodeJS.Immediate | undefined;

  constructor(onTimeout: (error: Error) => void) {
    this.#onTimeout = onTimeout;
  }

  allow(ms: number): void {
    this.end();
    this.#timer = setTimeout(() => {
      this.#check = setImmediate(() => this.#onTimeout(new Error(`no answer in ${ms} ms`)));
    }, ms);
  }

  interrupt(): void {
    clearImmediate(this.#check);
    this.#timer?.refresh();
  }

  end(): void {
    clearImmediate(this.#check);
    clearTimeout(this.#timer);
  }
}

function readBody(
  incoming: http.IncomingMessage,
  silence: Silence,
): Promise<[http.IncomingMessage, string]> {
  const chunks: Buffer[] = [];
  let sizeBytes = 0;

  return new Promise((resolve, reject) => {
    incoming.on("data", (chunk: Buffer) => {
      silence.interrupt();
      chunks.push(chunk);
      sizeBytes += chunk.length;
      if (sizeBytes > ANSWER_MAX_BYTES) incoming.destroy(new Error("the answer is too large"));
    });
    incoming.on("error", reject);
    incoming.on("end", () => resolve([incoming, Buffer.concat(chunks).toString()]));
  });
}

function parseLines(text: string): unknown[] | undefined {
  try {
    return JSON.parse(`[${text.trimEnd().replaceAll("\n", ",")}]`);
  } catch {
    return undefined;
  }
}
