/**
 * A standby that shuts down during a client's login, and closes its connection only when the
 * session has begun.
 */
import { expect, test } from "bun:test";
import { createLog } from "../../../core/log/log.ts";
import { errorResponse } from "../../../core/wire/backend.ts";
import { parser } from "../../golden/fixture.ts";
import { ModelStore } from "../../golden/model/model_sql.ts";
import { SharedServer } from "../../golden/shared_server.ts";
import { EngineClient, loginResponse, MemoryConn } from "../engine_fixture.ts";
import { memoryEngine } from "../memory_engine.ts";
import { configOf } from "../routing/rules.ts";

const main = { processName: "MAIN", applicationName: "main", pid: 1 };
const shutdown = errorResponse({ severity: "FATAL", code: "57P01", message: "terminating" });

/** `last`: the number of the last answer, of which the first is the greeting. */
function server(last = Infinity, isApart = false) {
  const store = new ModelStore();
  const model = new SharedServer(last !== Infinity);
  let count = 0;
  return new MemoryConn((bytes, conn) => {
    if (++count > last) return queueMicrotask(() => conn.closed || conn.handler.onClose());
    if (count > 1) model.feed(bytes, store);
    const output: Uint8Array[] = count === 1 ? [loginResponse] : [];
    while (model.hasWork) output.push(...model.work());
    if (count === last && !isApart) output.push(shutdown);
    conn.receive(Buffer.concat(output));
    if (count === last && isApart) conn.receive(shutdown);
  });
}

for (const [behind, last, connection_cache] of [
  ["its greeting", 1, "off"],
  ["its answer to pgpool's question", 2, "on"],
] as const) {
  for (const isApart of [false, true]) {
    test(`the first read succeeds if the shutdown error arrives ${isApart ? "behind" : "with"} ${behind}`, async () => {
      const { config } = configOf({ connection_cache }, 2);
      const engine = memoryEngine({
        config,
        parser,
        log: createLog({ settings: () => config, write() {}, clock: () => 0 }, main),
        clock: () => 0,
        steadyClock: () => 0,
        nodes: 2,
        random: () => 0.99, // the standby gets the reads
        connect: (target) =>
          target.kind === "tcp" && target.host === "h0" ? server() : server(last, isApart),
      });
      const client = new EngineClient(engine);
      await client.response();
      const response = await client.query("SELECT 1");
      expect(String.fromCharCode(...response.map(({ type }) => type))).toBe("TDCZ");
    });
  }
}
