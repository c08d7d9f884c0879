/** A pgpool notices DDL that runs on the server or through another pgpool. */

import { afterAll, beforeAll, expect, test } from "bun:test";
import { rotatedRows } from "../../runs.ts";
import { eventually, Scope } from "../harness/harness.ts";
import { cases, modes, Site } from "./external_ddl_cases.ts";

/** Below the lifetime of a cached route, which would hide a missing poll. */
const DEADLINE_MS = 6000;
/** Longer than the interval of polls. */
const QUIET_MS = 2500;

const scope = new Scope();
let site: Site;

beforeAll(async () => {
  site = await Site.create(scope);
}, 300_000);
afterAll(() => scope.close());

type Run = Awaited<ReturnType<Site["begin"]>>;

/** Repeats the statements, so that their routes and results are cached. */
async function warmUp(mode: string, name: string): Promise<Run> {
  const run = await site.begin(mode, name);
  // Until the new objects are scanned, their statements use the primary and are inspected.
  await eventually(async () => {
    for (let count = 0; count < 5; count++) if (await run.isNoticed()) return false;
    return true;
  });
  return run;
}

const names = Object.keys(cases);
const sources = ["server", "second pgpool"] as const;

test.each(
  names.flatMap((name, at) => rotatedRows(sources, at).map((source) => [name, source] as const)),
)("busy clients: %s, by the %s", async (name, source) => {
  const runs = [];
  for (const mode of modes) runs.push(await warmUp(mode, name));
  for (const run of runs) expect(await run.isNoticed()).toBe(false);
  for (const run of runs) await run.migrate(source);
  await Promise.all(
    runs.map((run) => eventually(run.isNoticed, Boolean, { deadlineMs: DEADLINE_MS })),
  );
  for (const run of runs) await run.end();
});

test("an idle database gets no queries, and the first statement afterwards sees the DDL", async () => {
  const runs: [label: string, run: Run, source: (typeof sources)[number]][] = [];
  for (const mode of modes)
    for (const [at, name] of names.entries())
      runs.push([`${name} in ${mode} mode`, await warmUp(mode, name), sources[at % 2] ?? "server"]);
  const countQueries = () =>
    (site.primary.log() + site.standby.log()).split("json_build_object").length;
  await eventually(
    async () => {
      const before = countQueries();
      await Bun.sleep(QUIET_MS);
      return countQueries() === before;
    },
    Boolean,
    { what: "the end of polls" },
  );
  for (const [, run, source] of runs) await run.migrate(source);
  for (const [label, run] of runs) {
    expect([label, await run.isNoticed()]).toEqual([label, true]);
    await run.end();
  }
});
