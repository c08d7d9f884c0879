/** Measures how long a busy pgpool takes to notice DDL on the server. */
import { Scope } from "../cluster/harness/harness.ts";
import { cases, modes, Site } from "../cluster/routing/external_ddl_cases.ts";

const RUNS = Number(process.argv[2] ?? 10);
const PAUSE_MS = 5;

const scope = new Scope();
try {
  const site = await Site.create(scope);
  for (const name of Object.keys(cases)) {
    for (const mode of modes) {
      const delays: number[] = [];
      for (let run = 0; run < RUNS; run++) {
        const { isNoticed, migrate, end } = await site.begin(mode, name);
        const warmUntil = performance.now() + 2000 + Math.random() * 1000;
        while (performance.now() < warmUntil) await isNoticed().then(() => Bun.sleep(PAUSE_MS));
        await migrate("server");
        const startedAt = performance.now();
        while (!(await isNoticed())) await Bun.sleep(PAUSE_MS);
        delays.push(Math.round(performance.now() - startedAt));
        await end();
      }
      delays.sort((a, b) => a - b);
      console.log(`${name}, ${mode} mode: median ${delays[RUNS >> 1]} ms, max ${delays.at(-1)} ms`);
    }
  }
} finally {
  await scope.close();
}
