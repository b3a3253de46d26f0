/** Where a client connects to and how it authenticates: node addresses, the token, the tenant and TLS files. */

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { checkDataDir, TOKEN_FILE } from "./data-dir.js";

const DEFAULT_URL = "http://127.0.0.1:8080";
const VISIBLE_ASCII = /^[!-~]+$/;

/** Each option defaults to the environment variable of the same name, such as `WHEELSCHED_TOKEN_FILE`. */
export interface AccessOptions {
  /** A node's URL, or several for failover. The default is `WHEELSCHED_URL`, separated by commas, or else `http://127.0.0.1:8080`. */
  urls?: string | readonly string[] | undefined;
  /** The data directory of a worker that brings its own node, instead of `urls`. The default is `WHEELSCHED_DATA_DIR`. */
  dataDir?: string | undefined;
  /** The API token. */
  token?: string | undefined;
  /** A file with the token. It is read again after a 401, so rotating a token needs no restart. */
  tokenFile?: string | undefined;
  /** The tenant to use if the token is not tied to one. */
  tenant?: string | undefined;
  /** The CA certificate (PEM) that signed the nodes' certificates, if Node.js does not trust it. */
  caFile?: string | undefined;
  /** A client certificate and its key in one PEM file, for mutual TLS. */
  certFile?: string | undefined;
}

export interface Address {
  /** The base URL. It has no password, because it appears in errors. */
  url: string;
  isTls: boolean;
  host: string;
  port: string;
  pathPrefix: string;
  authorization: string | undefined;
  /** Set for a worker's own node, which is reached through a socket there. */
  dataDir?: string;
}

export class Access {
  readonly addresses: readonly Address[];
  readonly tls: { ca?: Buffer; cert?: Buffer; key?: Buffer } = {};
  readonly #tokenFile: string | undefined;
  readonly #tenant: string | undefined;
  #token: string;

  constructor(options: AccessOptions) {
    const { env } = process;
    this.addresses = addressesOf(options);
    if (this.addresses.length === 0) throw new TypeError(`urls is empty; give a URL like ${DEFAULT_URL}`);

    if (options.token !== undefined && options.tokenFile !== undefined) throw new TypeError("pass either token or tokenFile, not both");
    const isTokenGiven = options.token !== undefined || options.tokenFile !== undefined;
    if (isTokenGiven && this.addresses.some((address) => address.authorization)) {
      throw new TypeError("a URL includes credentials, and a token was also given; use only one of them");
    }
    this.#tokenFile = isTokenGiven ? options.tokenFile : env.WHEELSCHED_TOKEN_FILE;
    this.#token = this.#tokenFile ? readToken(this.#tokenFile) : (options.token ?? env.WHEELSCHED_TOKEN ?? "");
    if (this.#token) checkHeaderValue("the token", this.#token);
    const dataDir = this.addresses[0]?.dataDir;
    if (dataDir && !this.#token) this.#tokenFile = join(dataDir, TOKEN_FILE);
    if (options.tenant === "") throw new TypeError("tenant is empty; give a tenant's name, or leave the option out");
    this.#tenant = options.tenant || env.WHEELSCHED_TENANT;
    if (this.#tenant) checkHeaderValue("tenant", this.#tenant);

    const caFile = options.caFile || env.WHEELSCHED_CA_FILE;
    const certFile = options.certFile || env.WHEELSCHED_CERT_FILE;
    if (caFile) this.tls.ca = readFileSync(caFile);
    if (certFile) this.tls.cert = this.tls.key = readFileSync(certFile);
  }

  get token(): string {
    return this.#token;
  }

  headers(address: Address): Record<string, string> {
    const headers: Record<string, string> = {};
    if (!this.#token) this.renew(""); // A data directory has no token before its first worker has started.
    const authorization = address.authorization ?? (this.#token && `Bearer ${this.#token}`);
    if (authorization) headers.authorization = authorization;
    if (this.#tenant) headers["wheelsched-tenant"] = this.#tenant;
    return headers;
  }

  /** Reads the token file again, and returns whether there is now another token than the one that was rejected. */
  renew(rejected: string): boolean {
    if (this.#tokenFile && this.#token === rejected) {
      try {
        this.#token = readToken(this.#tokenFile);
      } catch {
        return false; // The file is being replaced or is gone, so the node's 401 stands.
      }
    }
    return this.#token !== rejected;
  }
}

/** Throws a TypeError unless `value` can be sent in a header. The message omits the value, which may be a secret. */
export function checkHeaderValue(name: string, value: string): void {
  if (typeof value !== "string" || !VISIBLE_ASCII.test(value)) {
    throw new TypeError(`${name} must consist of visible ASCII characters; check it for spaces or a line break`);
  }
}

function readToken(file: string): string {
  const lines = readFileSync(file, "utf8").split("\n");
  const token = lines.map((line) => line.trim()).find((line) => line && !line.startsWith("#"));
  if (!token) throw new TypeError(`tokenFile ${file} contains no token`);
  checkHeaderValue(`the token in ${file}`, token);
  return token;
}

function addressesOf({ urls, dataDir }: AccessOptions): Address[] {
  if (urls == null && dataDir == null) {
    urls = process.env.WHEELSCHED_URL || undefined;
    dataDir = process.env.WHEELSCHED_DATA_DIR || undefined;
    if (urls && dataDir) throw new TypeError("WHEELSCHED_URL and WHEELSCHED_DATA_DIR are both set; unset one of them");
  }
  if (dataDir == null) {
    urls ??= DEFAULT_URL;
    return (typeof urls === "string" ? urls.split(",").filter((url) => url.trim()) : urls).map(parseAddress);
  }
  if (urls != null) throw new TypeError("pass either urls or dataDir, not both");
  const path = checkDataDir(dataDir);
  return [{ ...parseAddress("http://localhost"), url: `data-dir:${path}`, dataDir: path }];
}

function parseAddress(text: string): Address {
  const url = URL.canParse(text) ? new URL(text) : undefined;
  if (url?.protocol !== "http:" && url?.protocol !== "https:") {
    throw new TypeError(`${String(text).replace(/[^/]*@/, "")} is not an http URL; use one like ${DEFAULT_URL}`);
  }
  const pathPrefix = url.pathname.replace(/\/+$/, "");
  const credentials = `${decodeURIComponent(url.username)}:${decodeURIComponent(url.password)}`;
  return {
    url: url.origin + pathPrefix,
    isTls: url.protocol === "https:",
    host: url.hostname.replace(/^\[|\]$/g, ""),
    port: url.port,
    pathPrefix,
    authorization: credentials === ":" ? undefined : `Basic ${Buffer.from(credentials).toString("base64")}`,
  };
}
