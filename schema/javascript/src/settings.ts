// Where the nodes are and who we are: the options, over the variables that all clients read.

import { loadTlsOptions, type TlsOptions } from "./certificates.js";
import { checkNames, checkTimer } from "./checks.js";
import { NaradError } from "./errors.js";
import { readFile, textOf, unreadable } from "./files.js";
import type { ConnectionOptions } from "./types.js";

/** `narad dev` and the packages open HTTP so far above the client port. */
const HTTP_PORT_OFFSET = 2;
const SECRETS = ["user", "password", "passwordFile", "token", "tokenFile"] as const;
const TLS_MODES = new Map([
  ["", undefined],
  ["off", false],
  ["optional", true],
  ["required", true],
]);

export interface Address {
  url: URL;
  /** It names a node, and not perhaps a load balancer. */
  isNode: boolean;
}

export interface Settings extends ConnectionOptions {
  addresses: Address[];
  callMs: number;
}

export interface Credentials {
  authorization: string | undefined;
  /** Undefined for an address with http. */
  tlsOptions: TlsOptions | undefined;
}

function variable(option: string): string | undefined {
  return process.env[`NARAD_${option.replace(/[A-Z]/, "_$&").toUpperCase()}`] || undefined;
}

export function readSettings(options: ConnectionOptions): Settings {
  checkNames("connection", options, ["servers", "certsDir", "tls", "callMs", ...SECRETS]);

  const listed = variable("server")?.split(",");
  const servers = options.servers ?? listed?.filter((text) => text.trim() !== "");
  if (!servers && variable("context")) {
    throw new TypeError("saved contexts are not read; set NARAD_SERVER in place of NARAD_CONTEXT");
  }
  if (servers && (!Array.isArray(servers) || servers.length === 0)) {
    throw new TypeError("servers must be a list of addresses");
  }

  const mode = variable("tls")?.trim() ?? "";
  if (!TLS_MODES.has(mode)) throw new TypeError("NARAD_TLS is off, optional or required");

  const settings: Settings = {
    addresses: [],
    callMs: checkTimer("callMs", options.callMs ?? 10_000),
    certsDir: options.certsDir ?? variable("certsDir"),
    tls: options.tls ?? TLS_MODES.get(mode),
  };

  // A variable's secret must not win over the one that the program has named.
  const hasLogin = SECRETS.some((name) => options[name] !== undefined);
  for (const name of SECRETS) settings[name] = hasLogin ? options[name] : variable(name);

  settings.addresses = (servers ?? ["127.0.0.1:7420"]).map((text) => parseAddress(text, settings));
  return settings;
}

function parseAddress(given: string, settings: Settings): Address {
  const text = String(given).trim();
  const isSecure = settings.tls ?? settings.certsDir !== undefined;
  const [, host, port = "7420"] = /^(\[.+\]|[^:/]+)(?::(\d+))?$/.exec(text) ?? [];
  const ofNode = `${isSecure ? "https" : "http"}://${host}:${Number(port) + HTTP_PORT_OFFSET}`;

  let url: URL | undefined;
  try {
    url = new URL(host ? ofNode : text);
  } catch {
    // It is refused below, without its text, which may hold a password.
  }
  if (!url || !/^https?:$/.test(url.protocol) || url.username || url.password || url.search) {
    throw new TypeError("a server is host:port, or a URL with http or https and without a login");
  }

  const hasLogin = SECRETS.some((name) => settings[name]);
  if (url.protocol === "http:" && settings.tls !== false && (hasLogin || isSecure)) {
    const hint = "use https or set NARAD_CERTS_DIR; NARAD_TLS=off sends secrets in clear text";
    throw new NaradError("refused", `${url.origin} has no TLS`, hint);
  }
  return { url, isNode: host !== undefined };
}

/** Reads the files anew, since secrets and certificates are rotated. */
export function loadCredentials(settings: Settings, address: Address): Credentials {
  const { user, certsDir } = settings;
  const password = settings.passwordFile ? readSecret(settings.passwordFile) : settings.password;
  const token = (settings.tokenFile ? readSecret(settings.tokenFile) : settings.token)?.trim();

  let authorization: string | undefined;
  if (user && password) {
    authorization = `Basic ${Buffer.from(`${user}:${password}`).toString("base64")}`;
  } else if (token) {
    // An odd character in a header would throw, so it is left to the node to refuse it.
    authorization = `Bearer ${token.replace(/[^ -~]/g, "?")}`;
  } else if (password) {
    throw new NaradError("invalid", "a password needs a user", "set NARAD_USER");
  } else if (user && !certsDir) {
    throw new NaradError("invalid", `${user} has no password`, "set one, or NARAD_CERTS_DIR");
  }

  if (address.url.protocol === "http:") return { authorization, tlsOptions: undefined };

  // A URL may name a load balancer, which may have a public certificate.
  const directory = settings.tls === false ? undefined : certsDir;
  const holder = authorization ? undefined : user;
  return { authorization, tlsOptions: loadTlsOptions(directory, holder, !address.isNode) };
}

function readSecret(path: string): string {
  const line = textOf(readFile(path)).replace(/^[\r\n]+|[\r\n]+$/g, "");
  if (/^[^\n\0\ufffd]+$/.test(line)) return line;

  throw unreadable(path, "it must have one line of UTF-8 text");
}
