// Calls about one topic that a signal can abort.

import type { Cluster } from "./cluster.js";
import type { Answer, Request } from "./endpoint.js";
import { type NaradError, UnknownOutcomeError } from "./errors.js";

/** Where the answers come from. */
export interface Source {
  cluster: Cluster;
  topicPath: string;
  giveUpMs: number;
}

/** Retries as `Cluster.call` does. The request's path is what follows that of the topic. */
export async function callTopic(
  { cluster, topicPath, giveUpMs }: Source,
  request: Request,
  isFinal?: (error: NaradError) => boolean,
): Promise<Answer> {
  const { method, path, signal, waitMs = 0 } = request;
  const isOver = (error: NaradError): boolean => Boolean(signal?.aborted || isFinal?.(error));
  signal?.throwIfAborted();

  try {
    return await cluster.call({ ...request, path: topicPath + path }, giveUpMs + waitMs, isOver);
  } catch (error) {
    if (!signal?.aborted) throw error;
    if (method === "GET") throw signal.reason;

    // An abort does not take back what a node has received.
    throw new UnknownOutcomeError("the call was aborted", { cause: signal.reason });
  }
}
