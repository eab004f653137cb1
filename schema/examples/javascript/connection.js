// A connection to a node, with TLS if NARAD_CERTS_DIR is set. capnp-es brings no transport for sockets.

import { readFileSync } from "node:fs";
import net from "node:net";
import tls from "node:tls";
import { Conn, Message } from "capnp-es";
import { Message as RpcMessage } from "capnp-es/capnp/rpc";
import { Node } from "./client.js";

/** The length of the first message in `bytes`, or undefined until its segment table has arrived. */
function messageLength(bytes) {
  if (bytes.length < 4) return undefined;
  const segments = bytes.readUInt32LE(0) + 1;
  let length = (Math.floor(segments / 2) + 1) * 8;
  if (bytes.length < length) return undefined;
  for (let segment = 1; segment <= segments; segment++) length += bytes.readUInt32LE(4 * segment) * 8;
  return length;
}

async function* readMessages(socket) {
  let bytes = Buffer.alloc(0);
  for await (const chunk of socket) {
    bytes = Buffer.concat([bytes, chunk]);
    for (let length; (length = messageLength(bytes)) <= bytes.length; bytes = bytes.subarray(length)) {
      yield new Message(new Uint8Array(bytes.subarray(0, length)).buffer, false).getRoot(RpcMessage);
    }
  }
}

function openSocket(server) {
  const [, host, port] = server.match(/^\[?(.*?)\]?:(\d+)$/);
  const certs = process.env.NARAD_CERTS_DIR;
  const socket = certs
    ? tls.connect({ host, port, servername: "node.narad.internal", ca: readFileSync(`${certs}/ca.crt`) })
    : net.connect({ host, port });
  return socket.setNoDelay();
}

/** Returns the node's bootstrap capability, and a function that ends the connection. */
export function connect(server) {
  const socket = openSocket(server);
  const messages = readMessages(socket);
  const close = () => socket.destroy();
  const connection = new Conn({
    sendMessage: (message) => socket.write(new Uint8Array(message.segment.message.toArrayBuffer())),
    async recvMessage() {
      const { value, done } = await messages.next();
      if (done) throw new Error("the connection has ended");
      if (value._isAbort) throw new Error(`the node has ended the connection: ${value.abort.reason}`);
      return value;
    },
    close,
  });
  // capnp-es would let the calls of a broken connection wait for ever.
  connection.onError = (error) => {
    close();
    for (const question of connection.questions) question?.reject(error);
  };
  return { node: connection.bootstrap(Node), close };
}
