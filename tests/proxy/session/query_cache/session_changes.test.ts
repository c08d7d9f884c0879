import { describe, expect, test } from "bun:test";
import { StatementParser } from "../../../../proxy/parser/parser.ts";
import type { VersionedDependency } from "../../../../proxy/query_cache/cached_database.ts";
import { QueryCache } from "../../../../proxy/query_cache/query_cache.ts";
import type { SharedResults } from "../../../../proxy/query_cache/shared_results.ts";
import {
  type CachedSession,
  SessionChanges,
} from "../../../../proxy/session/query_cache/session_changes.ts";
import { loaded } from "../../catalog/fake_catalogs.ts";
import { cacheParams } from "../../query_cache/cache_params.ts";

const parser = await StatementParser.load();

const [model, source] = loaded({ relations: { calling: { kind: "v", calls: ["nextval"] } } });
const catalog = { model: { source, indirectCalls: () => [] } };

/** "I", "T" and "E": all is answered, and that is the server's status. Others are sent. */
type Step = "I" | "T" | "E" | "a function by its number" | "the server is lost" | (string & {});

/** What has become of a result that reads `t`, and whether the session is as it was. */
function runScenario(steps: readonly Step[]): string {
  const cache = new QueryCache({ params: cacheParams, clock: () => 0 });
  const { versions } = cache;
  const database = versions.database("db");
  cache.useModel(database, model, source);
  const space = cache.space(database, "settings");
  const mark = versions.begin(versions.reads(database, ["t"]));
  if (mark !== undefined) cache.put(space, "t", new Uint8Array(6), mark);
  const transaction = { reportedStatus: "I" };
  const session = { transaction, router: { catalog } } as unknown as CachedSession;
  const changes = new SessionChanges(cache, database, session);
  for (const step of steps) {
    if (step.length === 1) {
      transaction.reportedStatus = step;
      changes.onDrained(step === "I");
    } else if (step === "a function by its number") changes.onFunctionCall();
    else if (step === "the server is lost") changes.onAbandoned(7);
    else changes.onSent(parser.analysis(step), true);
  }
  const result = cache.find(space, "t") === undefined ? "forgotten" : "kept";
  const flux = versions.begin(versions.reads(database, ["t"])) === undefined ? "in flux" : result;
  return `${flux}, ${changes.isClean ? "clean" : "changed"}`;
}

const write = "UPDATE t SET a = 1";

describe("a read of a table that a session writes to is", () => {
  test.each<[string, readonly Step[]]>([
    ["kept, clean", ["SELECT a FROM t", "I"]],
    ["in flux, changed", [write]],
    ["in flux, changed", ["SELECT a FROM calling"]], // a view, whose function may write
    ["forgotten, clean", [write, "I"]],
    ["kept, clean", ["UPDATE u SET a = 1", "I"]],
    ["kept, changed", ["BEGIN", "T", write]],
    ["kept, changed", ["BEGIN", "T", write, "T", "SELECT a FROM t", "T"]],
    ["in flux, changed", ["BEGIN", "T", write, "T", "COMMIT"]],
    ["forgotten, clean", ["BEGIN", "T", write, "T", "COMMIT", "I"]],
    ["kept, changed", ["BEGIN", "T", write, "T", "ROLLBACK"]],
    ["kept, clean", ["BEGIN", "T", write, "T", "ROLLBACK", "I"]],
    ["kept, changed", ["BEGIN", "T", write, "T", "ROLLBACK TO s", "T"]],
    // After a ROLLBACK it may be committed at once, as after a COMMIT of nothing.
    ["in flux, changed", ["BEGIN", "T", write, "T", "ROLLBACK", write]],
    ["in flux, changed", ["BEGIN", "T", "COMMIT", write]],
    // What the server has begun again is still open.
    ["forgotten, changed", ["BEGIN", "T", write, "T", "COMMIT AND CHAIN", "T"]],
    ["kept, changed", ["BEGIN", "T", write, "T", "ROLLBACK AND CHAIN", "T"]],
    // Of several statements none is known to be the last.
    ["in flux, changed", [`BEGIN; ${write}`]],
    ["forgotten, changed", [`BEGIN; ${write}`, "T"]],
    ["in flux, changed", ["BEGIN", "T", write, "E", "SELECT 1"]],
    // It ended, and nobody saw how.
    ["forgotten, clean", ["BEGIN", "T", write, "I"]],
    ["in flux, changed", ["a function by its number"]],
    ["kept, changed", ["BEGIN", "T", "a function by its number"]],
    ["in flux, changed", [write, "the server is lost"]],
    ["in flux, clean", [write, "the server is lost", "I"]],
    ["kept, changed", ["BEGIN", "T", write, "the server is lost"]],
  ])("%s after %j", (wanted, steps) => {
    expect(runScenario(steps)).toBe(wanted);
  });
});

describe("with memcached", () => {
  function scene() {
    const writers = { count: 0 };
    const shared = {
      isReady: true,
      registerWriter: async (_: unknown, targets: () => readonly VersionedDependency[]) => {
        writers.count += targets().length;
        return targets();
      },
      unregisterWriter: async (targets: readonly VersionedDependency[]) => {
        writers.count -= targets.length;
      },
    } as unknown as SharedResults;
    const cache = new QueryCache({ params: cacheParams, clock: () => 0, shared: () => shared });
    let resume = () => {};
    const session = {
      transaction: { reportedStatus: "I" },
      router: { catalog },
      resume: () => resume(),
    };
    const database = cache.versions.database("db");
    const changes = new SessionChanges(cache, database, session as unknown as CachedSession);
    /** Whether the statement may be sent, at the latest after one answer of memcached. */
    const mayGo = async (sql: string) => {
      if (changes.maySend(parser.analysis(sql))) return true;
      await new Promise<void>((resolve) => {
        resume = resolve;
      });
      return changes.maySend(parser.analysis(sql));
    };
    return { changes, writers, mayGo };
  }

  test.each(["SELECT f()", "DROP TABLE u", "DROP ROLE r"])(
    "a write continues after %s, which an error has skipped",
    async (skipped) => {
      const { mayGo } = scene();
      await mayGo(skipped);
      expect(await mayGo(write)).toBe(true);
      expect(await mayGo("SELECT g()")).toBe(true);
    },
  );

  test("a skipped statement does not count as a writer after its transaction", async () => {
    const { changes, writers, mayGo } = scene();
    await mayGo(write);
    changes.onDrained(true);
    expect(writers.count).toBe(0);
  });

  test("a read of a view whose function may write counts as a writer", async () => {
    const { writers, mayGo } = scene();
    await mayGo("SELECT a FROM calling");
    expect(writers.count).toBe(1);
  });
});
