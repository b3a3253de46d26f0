/** Finds a worker's own node by its data directory, which has its Unix socket and its token. `core/data_dirs.py` describes both. */

import { closeSync, existsSync, openSync, readdirSync } from "node:fs";
import { homedir } from "node:os";
import { join, resolve } from "node:path";

const PRIVATE_FOLDER = ".worker";
const SOCKET_FILE = `${PRIVATE_FOLDER}/socket`;
export const TOKEN_FILE = `${PRIVATE_FOLDER}/token`;
const SOCKET_PATH_BYTES_MAX = 103;
const MARKERS = [PRIVATE_FOLDER, "wheelsched.pid", "db/CURRENT"];

/** Returns the absolute path of a data directory, which need not exist yet. Throws a TypeError if it cannot be one. */
export function checkDataDir(given: string): string {
  if (process.platform === "win32") throw new TypeError("a worker cannot bring its own node on Windows; use urls instead of dataDir");
  if (typeof given !== "string" || !given || given.includes("://")) throw new TypeError("dataDir must be the path of a directory");
  const path = resolve(given.replace(/^~(?=\/|$)/, homedir));
  if (process.platform !== "linux" && isTooLong(path)) {
    throw new TypeError(`the data directory ${path} has too long a path for a socket; choose a shorter one, or a symbolic link to it`);
  }
  const names = visibleNames(path);
  if (names.length > 0 && !MARKERS.some((marker) => existsSync(join(path, marker)))) {
    const found = names.sort().slice(0, 3).join(", ");
    throw new TypeError(`${path} is not a data directory: it contains ${found} but no wheelsched database; give the worker's directory`);
  }
  return path;
}

function visibleNames(path: string): string[] {
  try {
    return readdirSync(path).filter((name) => !name.startsWith(".") && name !== "lost+found");
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException;
    // A program may be loaded where it never connects, as in an image's build. A request reports these two errors.
    if (code === "ENOENT" || code === "EACCES") return [];
    throw new TypeError(`the data directory ${path} cannot be used: ${code === "ENOTDIR" ? "it is not a directory" : code}`);
  }
}

function isTooLong(dataDir: string): boolean {
  return Buffer.byteLength(join(dataDir, SOCKET_FILE)) > SOCKET_PATH_BYTES_MAX;
}

/** Returns a path of the node's socket that is short enough to connect to, until `release` is called. */
export function openSocketPath(dataDir: string): { path: string; release(): void } {
  if (!isTooLong(dataDir)) return { path: join(dataDir, SOCKET_FILE), release() {} };
  const descriptor = openSync(dataDir, "r");
  return { path: `/proc/self/fd/${descriptor}/${SOCKET_FILE}`, release: () => closeSync(descriptor) };
}

/** Returns why a connection to the node in `dataDir` has failed, with the remedy. */
export function describeConnectError(dataDir: string, { code, message }: NodeJS.ErrnoException): string {
  if (code === "EACCES") return `this user may not use the node in ${dataDir}; run this program as the same user as the worker`;
  if (code !== "ENOENT" && code !== "ECONNREFUSED") return `cannot connect to the node in ${dataDir}: ${message}`;
  if (!existsSync(dataDir)) return `the data directory ${dataDir} does not exist; check the path, or start a worker with this --data-dir`;
  return `no node is running in ${dataDir}, and Node.js cannot start one; start a worker with this --data-dir, which needs Python, or use a separate node`;
}
