/** A client finds a worker's own node by its data directory. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { Client } from "wheelsched";

for (const name of ["jobs", "too long for a socket ".repeat(5)]) {
  test(`a client that is older than the directory "${name}" finds its socket and token`, async (t) => {
    const folder = mkdtempSync(join(tmpdir(), "wheelsched-"));
    const dataDir = join(folder, name);
    const client = new Client({ dataDir, retries: 0 });
    const server = createServer((request, response) => response.end(JSON.stringify({ sent: request.headers.authorization })));
    const before = process.cwd();
    t.after(async () => {
      await client.close();
      server.close();
      process.chdir(before);
      rmSync(folder, { recursive: true });
    });
    await assert.rejects(client.request("GET", "/v1/session"), /does not exist; check the path/);

    mkdirSync(join(dataDir, ".worker"), { recursive: true });
    await assert.rejects(client.request("GET", "/v1/session"), /Node.js cannot start one; start a worker .* Python/);
    writeFileSync(join(dataDir, ".worker/token"), "secret\n");
    process.chdir(dataDir);
    await once(server.listen(".worker/socket"), "listening");
    assert.deepEqual(await client.request("GET", "/v1/session"), { sent: "Bearer secret" });

    assert.throws(() => new Client({ dataDir: folder }), /is not a data directory/);
    assert.throws(() => new Client({ dataDir: join(dataDir, ".worker/token") }), /it is not a directory/);
    assert.throws(() => new Client({ dataDir, urls: "http://127.0.0.1:1" }), /not both/);
  });
}
