// One HTTP request and its response, with their time limits.

import http from "node:http";
import https from "node:https";
import { Socket } from "node:net";
import { TLSSocket } from "node:tls";
import { TIMER_MAX_MS } from "./checks.js";

/** A machine that is gone refuses nothing. This allows for one lost packet and a handshake. */
const CONNECT_MS = 3_000;
/** Several times the largest answer of a node. */
const ANSWER_MAX_BYTES = 64 << 20;
/** A larger body may fill the socket, and then its progress shows that the peer lives. */
const UPLOAD_MIN_CHARS = 64 << 10;
/** Several looks fit into the time that a probe is given. */
const UPLOAD_LOOK_MS = 100;

interface Handle {
  writeQueueSize?: number;
  /** The TCP connection below TLS. */
  _parent?: Handle;
}

export interface Reply {
  status: number;
  headers: http.IncomingHttpHeaders;
  text: string;
}

export interface Terms {
  body?: string | undefined;
  /** How long the peer may stay silent beyond `waitMs`. */
  callMs: number;
  waitMs: number;
  onLife: () => void;
  onTimeout: () => void;
}

function isEncrypted(socket: object): boolean {
  // Bun connects by itself, as the request's protocol says, and shows only a placeholder.
  if (process.versions.bun && !(socket instanceof Socket)) return true;
  return (socket as TLSSocket).encrypted === true;
}

export class Exchange {
  readonly reply: Promise<Reply>;
  /** Whether the peer may have seen the request. */
  isSent = false;
  readonly #outgoing: http.ClientRequest;
  readonly #terms: Terms;
  #reject!: (error: Error) => void;
  #timer: NodeJS.Timeout | undefined;
  #check: NodeJS.Immediate | undefined;
  #keepsProcess = true;

  constructor(options: http.RequestOptions, terms: Terms) {
    const isSecure = options.protocol === "https:";
    const outgoing = (isSecure ? https : http).request(options);
    this.#outgoing = outgoing;
    this.#terms = terms;

    this.reply = new Promise((resolve, reject) => {
      this.#reject = reject;
      outgoing.on("socket", (socket) => this.#onSocket(socket, isSecure));
      outgoing.on("response", (incoming) => this.#read(incoming, resolve));
      outgoing.on("error", reject);
      outgoing.on("close", () => this.#stopTimer());
    });

    outgoing.end(terms.body);
    if (terms.body && terms.body.length > UPLOAD_MIN_CHARS) this.#watchUpload();
  }

  abort(why: string): void {
    const error = new Error(why);

    // A request that waits for a free socket would report its end only when it gets one.
    this.#reject(error);
    this.#outgoing.destroy(error);
  }

  timeOut(why: string): void {
    this.#terms.onTimeout();
    this.abort(why);
  }

  /** Lets the process end while this is open. */
  unref(): void {
    this.#keepsProcess = false;
    this.#timer?.unref();
    this.#outgoing.socket?.unref();
  }

  /** Sets the timeout. It first reads what has arrived while a handler blocked the event loop. */
  allowSilence(ms: number): void {
    this.#stopTimer();
    this.#timer = setTimeout(() => {
      this.#check = setImmediate(() => this.timeOut(`no answer in ${ms} ms`));
    }, ms);

    if (!this.#keepsProcess) this.unref();
  }

  #stopTimer(): void {
    clearImmediate(this.#check);
    clearTimeout(this.#timer);
  }

  #onSocket(socket: Socket, isSecure: boolean): void {
    // Nothing is written before this event, so a foreign agent gets no secret in clear text.
    if (isSecure && !isEncrypted(socket)) {
      this.abort("another library's HTTP agent has connected without TLS, so nothing was sent");
      return;
    }

    const { callMs, waitMs } = this.#terms;
    const onConnect = (): void => {
      this.isSent = true;
      this.allowSilence(Math.min(callMs + waitMs, TIMER_MAX_MS));
    };

    if (socket.connecting) {
      this.allowSilence(Math.min(CONNECT_MS, callMs));
      socket.once(socket instanceof TLSSocket ? "secureConnect" : "connect", onConnect);
    } else {
      onConnect();
    }
  }

  #noteLife(): void {
    clearImmediate(this.#check);
    this.#timer?.refresh();
    this.#terms.onLife();
  }

  /**
   * Node.js shows the progress of a write only in an undocumented field. Without that field, a slow
   * upload could cost a detour. Writing in pieces would be worse: a write that fails hides the
   * answer of a proxy that has refused the body and closed.
   */
  #watchUpload(): void {
    let queuedBeforeBytes = 0;

    const timer = setInterval(() => {
      const handle = (this.#outgoing.socket as { _handle?: Handle } | null)?._handle;
      const queuedBytes = (handle?._parent ?? handle)?.writeQueueSize ?? 0;

      if (handle && queuedBeforeBytes > 0 && queuedBytes !== queuedBeforeBytes) this.#noteLife();
      queuedBeforeBytes = queuedBytes;
    }, UPLOAD_LOOK_MS).unref();

    this.#outgoing.on("close", () => clearInterval(timer));
  }

  #read(incoming: http.IncomingMessage, resolve: (reply: Reply) => void): void {
    const chunks: Buffer[] = [];
    let sizeBytes = 0;
    this.#terms.onLife();

    incoming.on("data", (chunk: Buffer) => {
      this.#noteLife();
      chunks.push(chunk);
      sizeBytes += chunk.length;
      if (sizeBytes > ANSWER_MAX_BYTES) this.abort("the answer is too large");
    });
    incoming.on("error", this.#reject);
    incoming.on("end", () => {
      const text = Buffer.concat(chunks).toString();
      resolve({ status: incoming.statusCode ?? 0, headers: incoming.headers, text });
    });
  }
}
