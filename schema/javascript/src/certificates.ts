// Turns certificate files into a TLS context. With the public roots, that blocks the event loop for
// tens of milliseconds, so all connections share a context until its files change.

import { createHash, createPrivateKey, type KeyObject, X509Certificate } from "node:crypto";
import { join } from "node:path";
import tls from "node:tls";
import { type File, readFile, textOf, unreadable } from "./files.js";

const PEM_CERTIFICATES = /-----BEGIN [^-]*CERTIFICATE-----[^-]*-----END [^-]*-----/g;
const DER_KEY_TYPES = ["pkcs8", "sec1", "pkcs1"] as const;
/** Each rotation leaves a context behind, which takes about a megabyte with the public roots. */
const CONTEXTS_MAX = 32;

/** Has the context's sources too, since Bun and some agents for proxies read only those. */
export interface TlsOptions extends tls.SecureContextOptions {
  secureContext: tls.SecureContext;
}

/** By a digest of their sources. */
const contexts = new Map<string, TlsOptions>();

/** `user` logs in by certificate. Without `certsDir`, the runtime's own roots count. */
export function loadTlsOptions(
  certsDir: string | undefined,
  user: string | undefined,
  trustsPublicRoots: boolean,
): TlsOptions {
  const names = user ? ["ca.crt", `user.${user}.crt`, `user.${user}.key`] : ["ca.crt"];
  const files = certsDir ? names.map((name) => readFile(join(certsDir, name))) : [];

  const digests = files.map(({ bytes }) => createHash("sha256").update(bytes).digest("hex"));
  const key = [trustsPublicRoots, ...digests].join();
  const options = contexts.get(key) ?? build(files, trustsPublicRoots);

  contexts.set(key, options);
  if (contexts.size > CONTEXTS_MAX) contexts.delete(contexts.keys().next().value as string);
  return options;
}

function build(files: File[], trustsPublicRoots: boolean): TlsOptions {
  const [authorities, chain, key] = files;
  const sources = chain && key ? parseIdentity(chain, key) : {};

  if (authorities) {
    const roots = trustsPublicRoots ? [...tls.rootCertificates, extraRoots()] : [];
    sources.ca = [...parseCertificates(authorities), ...roots].join("\n");
  }

  try {
    return { ...sources, secureContext: tls.createSecureContext(sources) };
  } catch (error) {
    throw unreadable(files.map(({ path }) => path).join(" with "), (error as Error).message);
  }
}

/** Node.js leaves these out of `rootCertificates`. */
function extraRoots(): string {
  const path = process.env.NODE_EXTRA_CA_CERTS;

  try {
    return path ? textOf(readFile(path)) : "";
  } catch {
    // Node.js has named the file at its start, and goes on without it too.
    return "";
  }
}

function parseIdentity(chainFile: File, keyFile: File): tls.SecureContextOptions {
  const chain = parseCertificates(chainFile);
  const key = parseKey(keyFile);

  const own = chain.find((certificate) => certificate.checkPrivateKey(key));
  if (!own) throw unreadable(keyFile.path, `it is not the key of ${chainFile.path}`);

  // OpenSSL takes the first certificate for the user's.
  const ordered = [own, ...chain.filter((certificate) => certificate !== own)];
  return { cert: ordered.join("\n"), key: key.export({ format: "pem", type: "pkcs8" }) };
}

function parseCertificates(file: File): X509Certificate[] {
  const blocks = textOf(file).match(PEM_CERTIFICATES) ?? [file.bytes];

  try {
    return blocks.map((block) => new X509Certificate(block));
  } catch {
    throw unreadable(file.path, "it has no certificate in PEM or DER format");
  }
}

function parseKey(file: File): KeyObject {
  const inDer = DER_KEY_TYPES.map((type) => ({ key: file.bytes, format: "der", type }) as const);

  for (const form of [textOf(file), ...inDer]) {
    try {
      return createPrivateKey(form);
    } catch {
      // The next form may fit.
    }
  }
  throw unreadable(file.path, "it has no unencrypted key in PEM or DER format");
}
