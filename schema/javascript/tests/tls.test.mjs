// Certificate files, and libraries that put their own agent into every request.
import assert from "node:assert/strict";
import { createPrivateKey, X509Certificate } from "node:crypto";
import { once } from "node:events";
import { appendFileSync, cpSync, mkdtempSync, readFileSync, writeFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import net from "node:net";
import { test } from "node:test";
import tls from "node:tls";
import { Queue } from "narad";
import { Nodes, numbered, run, until } from "./support.mjs";

const add = (connection, options) => new Queue("t", { connection }).add(1, options);

/** As global-agent does. A request for another address fails the test, and is not sent. */
function replaceAgent(t, url, agent) {
  for (const module of [http, https]) {
    const { request } = module;
    t.mock.method(module, "request", (options) => {
      assert.equal(`${options.protocol}//${options.host}:${options.port}`, url);
      return request({ ...options, agent });
    });
  }
}

test("an agent without TLS gets no byte of a request for https", async (t) => {
  const receivedBytes = [];
  const server = net.createServer((socket) => {
    socket.on("data", () => socket.destroy());
    socket.on("close", () => receivedBytes.push(socket.bytesRead));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());

  const url = `https://127.0.0.1:${server.address().port}`;
  const connection = { servers: [url], token: "secret" };
  const agent = new http.Agent();
  replaceAgent(t, url, agent);
  await assert.rejects(add(connection), { code: "refused", message: /replaces HTTP agents/ });

  // Node.js believes an agent that claims to speak https.
  agent.protocol = "https:";
  agent.createConnection = ({ port, host }, done) => {
    const socket = net.connect(port, host, () => done(null, socket));

    // A retry may still be connecting when the server closes.
    socket.on("error", () => {});
  };

  const controller = new AbortController();
  const refused = assert.rejects(add(connection, { signal: controller.signal }));
  await until(() => receivedBytes.length > 0);
  controller.abort();
  await refused;
  assert.equal(receivedBytes[0], 0);
});

test("with a secure node", async (t) => {
  const nodes = await Nodes.start(t, "1", "--secure");
  const { servers, certsDir } = nodes.connection;
  const url = nodes.url("n1").replace("http", "https");
  const original = (name) => readFileSync(`${certsDir}/${name}`);

  await nodes.narad("narad topic create t && narad --certs-dir foreign cert ca");
  await nodes.narad("narad user add ann produce:t --no-password && narad cert user ann");

  /** Logs in with a copy of the certificates, in which these files are replaced. */
  function withFiles(files) {
    const copy = mkdtempSync("certs-");
    cpSync(certsDir, copy, { recursive: true });

    for (const [name, content] of Object.entries(files)) writeFileSync(`${copy}/${name}`, content);
    return { servers: [url], certsDir: copy, user: "ann" };
  }

  await t.test("calls and probes share a context until a file changes", async (t) => {
    const { mock } = t.mock.method(tls, "createSecureContext");
    const connection = { ...withFiles({}), servers: [url, `${url}/`] };
    const fail = () => assert.rejects(new Queue("other", { connection }).add(1));

    await Promise.all(numbered(10).flatMap(() => [add(connection), fail()]));
    assert.equal(mock.callCount(), 1);

    appendFileSync(`${connection.certsDir}/ca.crt`, readFileSync("foreign/ca.crt"));
    await Promise.all(numbered(10).map(fail));
    assert.equal(mock.callCount(), 2);
  });

  await t.test("a rotation that is half done hides no error and fails no call", async () => {
    const connection = withFiles({});
    await add(connection);

    writeFileSync(`${connection.certsDir}/user.ann.key`, "");
    await assert.rejects(new Queue("other", { connection }).add(1), { code: "missingGrant" });
    await Promise.all([add(connection), add(connection)]);
  });

  await t.test("another agent reaches the node, and checks its certificate", async (t) => {
    replaceAgent(t, url, new https.Agent({ keepAlive: true }));
    await add(withFiles({}));
    await assert.rejects(add({ servers: [url], certsDir: "foreign" }), /NARAD_CERTS_DIR/);
  });

  await t.test("a user's files may be in DER, and a chain in either order", async () => {
    const certificate = new X509Certificate(original("user.ann.crt"));
    const key = createPrivateKey(original("user.ann.key")).export({ format: "der", type: "pkcs8" });

    await add(withFiles({ "user.ann.crt": certificate.raw, "user.ann.key": key }));
    await add(withFiles({ "user.ann.crt": `${original("ca.crt")}${certificate}` }));
  });

  await t.test("an unreadable file is named", async () => {
    for (const name of ["ca.crt", "user.ann.crt", "user.ann.key"]) {
      await assert.rejects(add(withFiles({ [name]: "text" })), new RegExp(`${name}: it has no`));
    }

    const mixed = withFiles({ "user.ann.key": readFileSync("foreign/ca.key") });
    await assert.rejects(add(mixed), /user.ann.key: it is not the key of .*user.ann.crt/);
  });

  await t.test("NODE_EXTRA_CA_CERTS counts for a URL, and not for a node's address", async () => {
    const source = `
      const add = (server) => new (require("narad").Queue)("t", { connection: { servers: [server] } })
        .add(1).then(() => "added", (error) => error.code);
      Promise.all(process.argv.slice(1).map(add)).then((results) => console.log(...results));`;

    const roots = { NARAD_CERTS_DIR: "foreign", NODE_EXTRA_CA_CERTS: `${certsDir}/ca.crt` };
    const env = { ...nodes.env, ...roots };
    const output = await run(process.execPath, ["-e", source, url, servers[0]], { env });
    assert.equal(output, "added refused\n");
  });
});
